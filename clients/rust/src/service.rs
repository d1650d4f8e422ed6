//! The public interface of workers, which run a handler for each call.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_core::Stream;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::data::Content;
use crate::parent::Parent;
use crate::registration::Registration;
use crate::serve_options::ServeOptions;
use crate::stream::PartSender;
use crate::worker::{Handler, Running, Worker};
use crate::{Client, DURATION_MAX, Decode, Encode, Error, HandlerError, Headers, Request};

pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(70);

/// The result of a handler of [`Client::serve_mixed`].
pub enum Response<R, S> {
    /// One reply, which [`Client::request_stream`] receives as a single part.
    Reply(R),
    /// A stream of parts.
    Stream(S),
}

/// Stops a worker at once. The future finishes its handlers, or cancels them at the given time.
pub(crate) type Close = Box<dyn FnOnce(Instant) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// A running worker of a service or of a queue. Dropping it closes it in the background.
#[must_use = "the service stops when it is dropped"]
pub struct Service(Arc<Shared>);

struct Shared {
    /// As in [`Parent`].
    worker_id: usize,
    /// `None` once it is closing.
    close: Mutex<Option<Close>>,
    /// The service can be dropped on a thread that has no runtime.
    runtime: Handle,
    closing: watch::Sender<()>,
}

impl Service {
    /// Like [`Service::close_within`], with a limit of 70 s.
    pub async fn close(self) {
        self.close_within(CLOSE_TIMEOUT).await;
    }

    /// Stops taking calls or jobs, and finishes those in progress. Cancels the handlers that are still
    /// running after `limit`, and then waits up to a second for them to end. Their callers get
    /// [`Error::WorkerLost`], and their jobs return to the queue.
    ///
    /// In one of the service's own handlers it returns at once, and closes in the background.
    pub async fn close_within(self, limit: Duration) {
        if let Some(closing) = self.0.start_closing(limit)
            && !Parent::belongs_to(self.0.worker_id)
        {
            let _ = closing.await;
        }
    }
}

impl Shared {
    fn start_closing(&self, limit: Duration) -> Option<JoinHandle<()>> {
        let deadline = Instant::now() + limit.min(DURATION_MAX);
        let close = self.close.lock().expect("not poisoned").take()?;
        let closed = close(deadline);
        let receiver = self.closing.subscribe();
        Some(self.runtime.spawn(async move {
            closed.await;
            drop(receiver);
        }))
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.0.start_closing(CLOSE_TIMEOUT);
    }
}

/// The services of a client, for [`Client::run`].
#[derive(Default)]
pub(crate) struct Services {
    all: Mutex<Vec<Weak<Shared>>>,
    /// Has a receiver for each service that is closing, even if it has been dropped.
    closing: watch::Sender<()>,
}

impl Services {
    pub(crate) fn add(&self, worker_id: usize, close: Close) -> Service {
        let (runtime, closing) = (Handle::current(), self.closing.clone());
        let service =
            Arc::new(Shared { worker_id, close: Mutex::new(Some(close)), runtime, closing });
        let mut services = self.all.lock().expect("not poisoned");
        services.retain(|service| service.strong_count() > 0);
        services.push(Arc::downgrade(&service));
        Service(service)
    }

    /// Also closes the services that start meanwhile.
    pub(crate) async fn close(&self) {
        loop {
            let services = self.all.lock().expect("not poisoned").clone();
            for service in services.iter().filter_map(Weak::upgrade) {
                service.start_closing(CLOSE_TIMEOUT);
            }
            if self.closing.is_closed() {
                return;
            }
            self.closing.closed().await;
        }
    }
}

impl Client {
    /// Replies to the calls to `service`. `options` is the concurrency or [`ServeOptions`].
    ///
    /// A handler takes the payload or a [`Request`], and returns a payload or a
    /// [`Reply`](crate::Reply). Its future is dropped when the caller cancels, leaves or times out,
    /// and when the session is lost. It may run on the connection's task until it first waits, so
    /// it must not block. Use [`Client::serve_blocking`] for work that does.
    ///
    /// Waits while no broker is reachable; drop the future to give up.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the broker rejects the service's name, the credentials or the protocol
    /// version. Once the service has started, failures are logged and retried.
    pub async fn serve<T, R, E, F>(
        &self,
        service: &str,
        handler: impl Fn(T) -> F + Send + Sync + 'static,
        options: impl Into<ServeOptions>,
    ) -> Result<Service, Error>
    where
        T: Decode + Send,
        R: Encode,
        E: Into<HandlerError>,
        F: Future<Output = Result<R, E>> + Send,
    {
        let handler = Arc::new(handler);
        let start = move |request: Request<Content>| -> Running {
            let handler = Arc::clone(&handler);
            Box::pin(async move {
                let argument = decode(request)?;
                encode(handler(argument).await)
            })
        };
        self.start_service(service, Handler::Async(Box::new(start)), options.into()).await
    }

    /// Like [`Client::serve`], for a handler that blocks or computes for long. Each call runs on
    /// one of Tokio's blocking threads, of which a runtime has up to 512 by default.
    ///
    /// A function cannot be interrupted, so a cancelled call keeps its slot until the function
    /// returns or is [abandoned](ServeOptions::abandon_after). To stop early, take a [`Request`] and
    /// check [`Request::is_cancelled`].
    pub async fn serve_blocking<T, R, E>(
        &self,
        service: &str,
        handler: impl Fn(T) -> Result<R, E> + Send + Sync + 'static,
        options: impl Into<ServeOptions>,
    ) -> Result<Service, Error>
    where
        T: Decode,
        R: Encode,
        E: Into<HandlerError>,
    {
        let run = move |request| encode(handler(decode(request)?));
        self.start_service(service, Handler::Blocking(Arc::new(run)), options.into()).await
    }

    /// Like [`Client::serve`], for a handler that returns a stream. Each item is a part of the reply
    /// to [`Client::request_stream`], and an error ends it. The stream is not polled while the
    /// caller is 256 KiB behind, and it is dropped when the call is cancelled.
    ///
    /// Any other request fails with the [`HandlerError`] code `stream_required`.
    pub async fn serve_stream<T, R, E, S>(
        &self,
        service: &str,
        handler: impl Fn(T) -> S + Send + Sync + 'static,
        options: impl Into<ServeOptions>,
    ) -> Result<Service, Error>
    where
        T: Decode + Send,
        R: Encode,
        E: Into<HandlerError>,
        S: Stream<Item = Result<R, E>> + Send,
    {
        let handler = Arc::new(handler);
        let start = move |request: Request<Content>, sender: Option<PartSender>| -> Running {
            let handler = Arc::clone(&handler);
            Box::pin(async move {
                let sender = sender.ok_or_else(stream_required)?;
                let argument = decode(request)?;
                send_parts(handler(argument), sender).await
            })
        };
        self.start_service(service, Handler::Stream(Box::new(start)), options.into()).await
    }

    /// Like [`Client::serve`], for a handler that chooses between one reply and a
    /// [stream](Client::serve_stream) for each call.
    ///
    /// If it returns a stream to a plain request, the stream is dropped, and the call fails with
    /// the [`HandlerError`] code `stream_required`.
    pub async fn serve_mixed<T, R, E, S, F>(
        &self,
        service: &str,
        handler: impl Fn(T) -> F + Send + Sync + 'static,
        options: impl Into<ServeOptions>,
    ) -> Result<Service, Error>
    where
        T: Decode + Send,
        R: Encode + Send,
        E: Into<HandlerError>,
        S: Stream<Item = Result<R, E>> + Send,
        F: Future<Output = Result<Response<R, S>, E>> + Send,
    {
        let handler = Arc::new(handler);
        let start = move |request: Request<Content>, sender: Option<PartSender>| -> Running {
            let handler = Arc::clone(&handler);
            Box::pin(async move {
                let argument = decode(request)?;
                let response = handler(argument).await.map_err(Into::<HandlerError>::into)?;
                match (response, sender) {
                    (Response::Reply(reply), None) => Ok(reply.encode(&Headers::new())?),
                    (Response::Reply(reply), Some(sender)) => {
                        send_part(reply.encode(&Headers::new())?, &sender).await?;
                        Ok(Content::default())
                    }
                    (Response::Stream(_), None) => Err(stream_required()),
                    (Response::Stream(parts), Some(sender)) => send_parts(parts, sender).await,
                }
            })
        };
        self.start_service(service, Handler::Stream(Box::new(start)), options.into()).await
    }

    async fn start_service(
        &self,
        service: &str,
        handler: Handler,
        options: ServeOptions,
    ) -> Result<Service, Error> {
        if options.concurrency == 0 {
            return Err(Error::invalid("concurrency must be at least 1"));
        }
        let worker = Arc::new(Worker::new(service, handler, options));
        let connector = Arc::clone(&self.connector);
        let registration = Registration::start(connector, Arc::clone(&worker)).await?;
        let id = worker.id();
        Ok(self
            .services
            .add(id, Box::new(|deadline| Box::pin(worker.close(registration, deadline)))))
    }
}

fn stream_required() -> HandlerError {
    let message = "the handler streams its reply; request it as a stream";
    HandlerError::new("stream_required", message, Value::Null)
}

async fn send_parts(
    parts: impl Stream<Item = Result<impl Encode, impl Into<HandlerError>>>,
    sender: PartSender,
) -> Result<Content, HandlerError> {
    let mut parts = pin!(parts);
    while let Some(part) =
        poll_fn(|context| parts.as_mut().poll_next(context).map(|item| item.map(encode))).await
    {
        send_part(part?, &sender).await?;
    }
    Ok(Content::default())
}

async fn send_part(part: Content, sender: &PartSender) -> Result<(), String> {
    sender.send(part).await.map_err(|error| format!("reply rejected: {error}"))
}

fn decode<T: Decode>(request: Request<Content>) -> Result<T, HandlerError> {
    T::decode(request).map_err(HandlerError::invalid_payload)
}

fn encode(result: Result<impl Encode, impl Into<HandlerError>>) -> Result<Content, HandlerError> {
    Ok(result.map_err(Into::<HandlerError>::into)?.encode(&Headers::new())?)
}
