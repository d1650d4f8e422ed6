//! Calls a service.
//!
//! Usage: `cargo run --example request_reply [URL]`

use std::time::Duration;

use queen_rpc::{Client, Error, Options};

async fn run(url: &str) -> Result<String, Error> {
    let client = Client::new(&[url], Options::default())?;
    let add = |(a, b): (i64, i64)| async move { a.checked_add(b).ok_or("overflow") };
    let service = client.serve("sum", add, 16).await?;

    let timeout = Duration::from_secs(30);
    let sum: i64 = client.request("sum", (2, 3), timeout).await?;
    service.close().await;
    Ok(format!("2 + 3 = {sum}"))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1);
    let output = run(url.as_deref().unwrap_or("http://127.0.0.1:6632")).await?;
    println!("{output}");
    Ok(())
}
