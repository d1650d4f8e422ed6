//! `queen reply --http`: a worker that forwards each call to an HTTP server, its *target*.
//!
//! `request` and `response` translate a call and its reply, and `target` owns the connections.
//! docs/reference/libraries.md#http-bridge describes the behaviour.

mod connection;
mod request;
mod response;
mod socket;
mod target;

use std::io;
use std::pin::pin;
use std::sync::Arc;

use hyper::Uri;
use queen_rpc::{Client, Payload, Request, ServeOptions};
use tracing::{info, warn};
use uuid::Uuid;

use self::connection::ABANDON_AFTER;
pub(super) use self::response::EventData;
use self::target::Target;
use super::CliResult;

/// Keeps a label within the broker's limit of 1,024 bytes.
const LABEL_CHARS_MAX: usize = 250;

/// Shows the target in listings, without its query, which may contain credentials.
fn label(url: &Uri) -> String {
    url.to_string().chars().take_while(|&char| char != '?').take(LABEL_CHARS_MAX).collect()
}

/// Provides the service `name` whenever the target is up. Returns only with an error.
pub(super) async fn serve(
    client: &Client,
    name: &str,
    url: &Uri,
    slots: usize,
    event_data: EventData,
) -> CliResult {
    let target = Arc::new(Target::new(url.clone(), slots)?);
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).with_target(false).init();
    let handler = {
        let target = Arc::clone(&target);
        move |call: Request<Payload>| {
            let target = Arc::clone(&target);
            async move {
                let (response, exchange) = target.send(call).await?;
                response::into_reply(response, exchange, event_data).await
            }
        }
    };
    let options = ServeOptions {
        label: label(url).into(),
        abandon_after: ABANDON_AFTER,
        // After an outage, the target gets its own routing keys back, and takes none from others.
        instance: Some(Uuid::new_v4().to_string()),
        ..slots.into()
    };
    if let Err(error) = target.probe().await {
        warn!(service = name, %error, "the target is down; not serving");
        target.wait_until_up().await;
    }
    loop {
        let mut down = pin!(target.wait_until_down());
        let error = tokio::select! {
            service = client.serve_mixed(name, handler.clone(), options.clone()) => {
                // Dropping the service lets its calls finish.
                let _service = service?;
                info!(service = name, slots, "the target is up; serving");
                down.await
            }
            error = &mut down => error,
        };
        warn!(service = name, %error, "the target is down; not serving");
        target.wait_until_up().await;
    }
}
