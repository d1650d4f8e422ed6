//! Pushes jobs to an ephemeral queue, and works on them.
//!
//! Usage: `cargo run --example jobs [URL]`

use queen_rpc::{Client, Error, Options, PushOptions, QueueMessage};
use tokio::sync::mpsc;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1);
    let url = url.as_deref().unwrap_or("http://127.0.0.1:6632");
    let queues = Client::new(&[url], Options::default())?.ephemeral();
    let images = ["cat.png", "dog.png"];
    queues.push_many("thumbnails", images, PushOptions::default()).await?;

    // `Ok` acks the message. After an error or a panic, it is delivered again.
    let (resized, mut results) = mpsc::channel(images.len());
    let resize = move |job: QueueMessage<String>| {
        let resized = resized.clone();
        async move { resized.send(format!("resized {}", job.payload)).await }
    };
    // Runs one handler at a time.
    let worker = queues.work("thumbnails", resize, 1).await?;
    for _ in images {
        println!("{}", results.recv().await.unwrap_or_default());
    }
    worker.close().await;
    Ok(())
}
