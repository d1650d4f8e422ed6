//! Serves until SIGTERM or SIGINT, and then finishes its calls.

use queen_rpc::{Client, Error, HandlerError, Options};

async fn greet(name: String) -> Result<String, HandlerError> {
    Ok(format!("Hello, {name}!"))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::from_env(Options::default())?;
    // Runs up to 16 handlers at once.
    let _service = client.serve("greet", greet, 16).await?;
    client.run().await
}
