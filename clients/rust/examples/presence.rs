//! Follows the users who are in a room.
//!
//! Usage: `cargo run --example presence [URL]`

use queen_rpc::{Client, Error, Member, MemberEvent, Options};
use serde_json::json;

/// Other clients choose the labels, so a name can be missing.
fn name(member: &Member) -> &str {
    member.label["name"].as_str().unwrap_or("anonymous")
}

async fn run(url: &str) -> Result<String, Error> {
    let client = Client::new(&[url], Options::default())?;
    // A user is a member until the subscription closes, or its process ends or freezes.
    let mut ada = client.subscribe_with_label("room.7", json!({"name": "ada"})).await?;
    let mut bob = None;

    let mut lines = Vec::new();
    let mut watch = client.watch_members("room.7").await?;
    while let Some(event) = watch.next().await {
        match event? {
            // The list comes first, and again whenever changes may have been missed.
            MemberEvent::List(members) => {
                let names = Vec::from_iter(members.iter().map(name));
                lines.push(format!("online: {}", names.join(", ")));
                bob = Some(client.subscribe_with_label("room.7", json!({"name": "bob"})).await?);
            }
            MemberEvent::Joined(member) => {
                lines.push(format!("joined: {}", name(&member)));
                ada.close().await;
            }
            MemberEvent::Left(member) => {
                lines.push(format!("left: {}", name(&member)));
                watch.close().await;
            }
        }
    }
    drop(bob);
    Ok(lines.join("\n"))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1);
    let output = run(url.as_deref().unwrap_or("http://127.0.0.1:6632")).await?;
    println!("{output}");
    Ok(())
}
