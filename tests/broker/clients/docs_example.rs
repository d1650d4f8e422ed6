//! Request/reply over ephemeral queues.

use queen_mq::{Ephemeral, Queen, Result};
use serde_json::{Value, json};

async fn respond(client: &Ephemeral) -> Result<()> {
    let batch = client.pop("squares").wait(true).send().await?;
    for request in &batch.messages {
        let inbox = request.payload["replyTo"].as_str().expect("a queue name");
        let n = request.payload["n"].as_u64().expect("a number");
        client.push(inbox, json!({"square": n * n})).send().await?;
    }
    client.ack(&batch).await?;
    Ok(())
}

async fn request(client: &Ephemeral) -> Result<Value> {
    let payload = json!({"replyTo": "inbox-1", "n": 12});
    client.push("squares", payload).send().await?;
    // The inbox is created on first use, and deleted when it has been idle for a while.
    let pop = client.pop("inbox-1").wait(true).commit_on_delivery(true);
    Ok(pop.send().await?.messages[0].payload.clone())
}

pub async fn round_trip(url: &str) -> Result<Value> {
    let client = Queen::connect_to(url)?.ephemeral();
    let (reply, ()) = tokio::try_join!(request(&client), respond(&client))?;
    Ok(reply)
}

#[tokio::main]
async fn main() -> Result<()> {
    println!("{}", round_trip("http://127.0.0.1:6632").await?);
    Ok(())
}
