//! Tells every member of a room who is online.
//!
//! Usage: `cargo run -p queen-rpc --example presence [URL]`

use std::time::Duration;

use queen_rpc::{Client, Error, Options};

pub(crate) async fn run(url: &str) -> Result<String, Error> {
    let client = Client::new(&[url], Options::default())?;
    let mut bob = client.subscribe("room.7").await?;
    let mut eve = client.subscribe("room.7").await?;

    // Repeat this as a heartbeat. The TTL keeps outdated ones from being delivered.
    let ttl = Duration::from_secs(30);
    client.publish("room.7", "ada", ttl).await?;

    let seen: [String; 2] = [bob.next().await?, eve.next().await?];
    tokio::join!(bob.close(), eve.close());
    Ok(format!("bob sees {}\neve sees {}", seen[0], seen[1]))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1);
    let output = run(url.as_deref().unwrap_or("http://127.0.0.1:6632")).await?;
    println!("{output}");
    Ok(())
}
