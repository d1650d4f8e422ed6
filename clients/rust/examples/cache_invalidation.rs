//! Evicts a changed key from every cache.
//!
//! Usage: `cargo run -p queen-rpc --example cache_invalidation [URL]`

use std::collections::HashMap;
use std::time::Duration;

use queen_rpc::{Client, Error, Options};

pub(crate) async fn run(url: &str) -> Result<String, Error> {
    let client = Client::new(&[url], Options::default())?;
    // Each application server subscribes before it fills its cache, so it misses no change.
    let mut changes = client.subscribe("prices.changed").await?;
    let mut cache = HashMap::from([("tea", 3), ("coffee", 4)]);

    // The writer publishes the key after it has updated the database.
    let ttl = Duration::from_secs(60);
    client.publish("prices.changed", "tea", ttl).await?;

    cache.remove(changes.next::<String>().await?.as_str());
    changes.close().await;
    let keys = Vec::from_iter(cache.into_keys());
    Ok(format!("cached: {}", keys.join(" ")))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1);
    let output = run(url.as_deref().unwrap_or("http://127.0.0.1:6632")).await?;
    println!("{output}");
    Ok(())
}
