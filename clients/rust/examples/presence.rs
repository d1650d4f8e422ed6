//! Lists the users who are in a room.
//!
//! Usage: `cargo run -p queen-rpc --example presence [URL]`

use queen_rpc::{Client, Error, Options};
use serde_json::json;

async fn online(client: &Client, room: &str) -> Result<String, Error> {
    let members = client.members(room).await?;
    let mut names =
        Vec::from_iter(members.iter().filter_map(|member| member.label["name"].as_str()));
    names.sort_unstable();
    // A user can be connected more than once.
    names.dedup();
    Ok(format!("online: {}", names.join(", ")))
}

pub(crate) async fn run(url: &str) -> Result<String, Error> {
    let client = Client::new(&[url], Options::default())?;
    // A user is listed until the subscription closes, or its process ends or freezes.
    let mut ada = client.subscribe_with_label("room.7", json!({"name": "ada"})).await?;
    let mut bob = client.subscribe_with_label("room.7", json!({"name": "bob"})).await?;
    let before = online(&client, "room.7").await?;

    bob.close().await;
    let after = online(&client, "room.7").await?;
    ada.close().await;
    Ok(format!("{before}\n{after}"))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1);
    let output = run(url.as_deref().unwrap_or("http://127.0.0.1:6632")).await?;
    println!("{output}");
    Ok(())
}
