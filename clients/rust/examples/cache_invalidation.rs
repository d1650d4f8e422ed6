//! Evicts a changed key from every cache.
//!
//! Usage: `cargo run --example cache_invalidation [URL]`

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use queen_rpc::{Client, Error, Event, Options, Subscription};
use tokio::sync::OnceCell;

/// An entry exists from the start of its load. If it is evicted meanwhile, the result is not cached.
type Entries = HashMap<String, Arc<OnceCell<u32>>>;

#[derive(Clone, Default)]
struct Cache(Arc<Mutex<Entries>>);

impl Cache {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().expect("not poisoned")
    }

    async fn get(&self, key: &str) -> u32 {
        let entry = Arc::clone(self.entries().entry(key.to_owned()).or_default());
        // If this reader is cancelled, another one starts the load again.
        *entry.get_or_init(|| load_price(key)).await
    }

    async fn follow(self, mut changes: Subscription) {
        while let Some(event) = changes.next::<String>().await {
            match event {
                Ok(Event::Message(key)) => _ = self.entries().remove(&key),
                // Any key may have changed.
                Ok(Event::Gap) | Err(_) => self.entries().clear(),
            }
        }
    }
}

/// Stands for a database query.
async fn load_price(key: &str) -> u32 {
    if key == "tea" { 3 } else { 4 }
}

async fn run(url: &str) -> Result<String, Error> {
    let client = Client::new(&[url], Options::default())?;
    // Each application server subscribes before it fills its cache, so it misses no change.
    let changes = client.subscribe("prices.changed").await?;
    let cache = Cache::default();
    tokio::spawn(cache.clone().follow(changes));
    cache.get("tea").await;
    cache.get("coffee").await;

    // The writer publishes the key after it has updated the database.
    let ttl = Duration::from_secs(60);
    client.publish("prices.changed", "tea", ttl).await?;

    // Waits for the eviction, only to print it.
    while cache.entries().contains_key("tea") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let keys = Vec::from_iter(cache.entries().keys().cloned());
    Ok(format!("cached: {}", keys.join(" ")))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1);
    let output = run(url.as_deref().unwrap_or("http://127.0.0.1:6632")).await?;
    println!("{output}");
    Ok(())
}
