//! Detects a connection pooler that shares server connections between clients.
//!
//! The broker depends on session settings and prepared statements. Behind such a pooler it would
//! lose them, and they would affect other applications.

use tokio_postgres::{Client, SimpleQueryMessage};

use super::connection::{Connection, connect};
use super::{ConnectOptions, DbError};

const MESSAGE: &str = "the database address is a connection pooler in transaction or statement mode, \
    such as PgBouncer; connect directly to PostgreSQL, or use pool_mode = session";

/// Checks that two connections each keep a server process of their own. Changes no session state.
pub(super) async fn reject_pooler(
    options: &ConnectOptions,
    first: &Connection,
) -> Result<(), DbError> {
    let mut options = options.clone();
    options.endpoints = vec![first.endpoint.clone()];
    let second = connect(&options).await?;
    let clients = [&first.client, &second.client];
    let mut pids = [None, None];
    // Querying the first connection twice in a row also detects a pooler that alternates between
    // two server connections.
    for index in [0, 0, 1].repeat(4) {
        // A very short default statement timeout can cancel a probe.
        let Some(pid) = backend_pid(clients[index]).await else {
            continue;
        };
        if *pids[index].get_or_insert(pid) != pid || pids[0] == pids[1] {
            return Err(DbError::incompatible(MESSAGE));
        }
    }
    Ok(())
}

async fn backend_pid(client: &Client) -> Option<i32> {
    let messages = client.simple_query("SELECT pg_catalog.pg_backend_pid()").await.ok()?;
    messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0)?.parse().ok(),
        _ => None,
    })
}
