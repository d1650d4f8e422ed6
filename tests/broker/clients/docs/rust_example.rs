//! Serves a queue and calls it.

use std::time::Duration;

use queen_rpc::{Client, Error, HandlerError, Options};

async fn square(n: u64) -> Result<u64, HandlerError> {
    Ok(n * n)
}

pub async fn round_trip(url: &str) -> Result<u64, Error> {
    let client = Client::new(&[url], Options::default())?;
    // Runs up to 16 handlers at once.
    let service = client.serve("square", square, 16).await?;
    let reply = client.request("square", &12, Duration::from_secs(30)).await?;
    service.close().await;
    Ok(reply)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    println!("{}", round_trip("http://127.0.0.1:6632").await?);
    Ok(())
}
