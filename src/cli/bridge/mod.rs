//! `queen reply --http`: a worker that forwards each call to an HTTP server, its *target*.
//!
//! `request` and `response` translate a call and its reply, and `target` owns the connections.
//! docs/guides/http-bridge.md describes the behaviour.

mod request;
mod response;
mod socket;
mod target;

use std::io;
use std::pin::pin;
use std::sync::Arc;

use hyper::Uri;
use queen_rpc::{Client, Payload, Request};
use tracing::{info, warn};

use self::target::Target;
use super::CliResult;

/// Provides the service `name` whenever the target is up. Returns only with an error.
pub(super) async fn serve(client: &Client, name: &str, url: &Uri, slots: usize) -> CliResult {
    let target = Arc::new(Target::new(url.clone(), slots)?);
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(false).with_target(false).init();
    let handler = {
        let target = Arc::clone(&target);
        move |call: Request<Payload>| {
            let target = Arc::clone(&target);
            async move {
                let deadline = call.deadline;
                let request = request::from_call(call, target.url())?;
                let (response, exchange) = target.send(request, deadline).await?;
                response::into_reply(response, exchange).await
            }
        }
    };
    if let Err(error) = target.probe().await {
        warn!(service = name, %error, "the target is down; not serving");
        target.wait_until_up().await;
    }
    loop {
        let mut down = pin!(target.wait_until_down());
        let error = tokio::select! {
            service = client.serve_mixed(name, handler.clone(), slots) => {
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
