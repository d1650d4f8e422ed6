//! Runs this broker's part of a request that lists or closes sessions.
//!
//! Only its own core can read a session. A core that has sessions checks them ten times per second,
//! and then also takes its [`Scan`]s from the directory. So sessions record nothing for the listing,
//! and a core without sessions is not woken.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use hashbrown::HashMap;

use super::SessionDriver;
use crate::core::{Response, Submission};
use crate::monitoring::connections::{Connection, ConnectionsRequest, NAMES_MAX, Operation, Page};
use crate::request::handler::RequestHandler;
use queen_api::JsonResponse;
use queen_auth::{Action, Class, Scope};
use queen_durable::status::SharedCounts;
use queen_messaging::session::Admission;
use queen_messaging::types::QueueAddress;
use queen_messaging::{Departure, Messaging};
use queen_metrics::lock;
use queen_net::Connections;
use queen_net::websocket::CloseReason;
use queen_runtime as runtime;
use queen_types::{RequestError, RequestId, TenantId};

/// Per tenant and broker. A request is completed even if its client has left.
const REQUESTS_MAX: usize = 16;
const TOO_MANY_REQUESTS: RequestError = RequestError::Overloaded {
    text: "too many requests for connections are in progress (limit 16); retry shortly",
};

/// A scan yields after this many sessions and members.
const STEP_WORK: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const CLOSED_BY_ADMIN: CloseReason =
    CloseReason { code: 1012, text: "an administrator has closed the session" };

/// Passes requests to the cores that have sessions.
#[derive(Default)]
pub(crate) struct SessionDirectory {
    /// The scans that have not started, for each of those cores.
    inboxes: Mutex<HashMap<u16, Vec<Scan>>>,
    requests: SharedCounts<TenantId>,
}

/// One core's part of a request.
#[derive(Clone)]
pub(super) struct Scan {
    tenant: TenantId,
    request: Arc<ConnectionsRequest>,
    result: mpsc::Sender<Page>,
}

impl SessionDirectory {
    pub(super) fn add_core(&self, core: u16) {
        lock(&self.inboxes).insert(core, Vec::new());
    }

    /// Its waiting scans end without a page.
    pub(super) fn remove_core(&self, core: u16) {
        lock(&self.inboxes).remove(&core);
    }

    pub(super) fn take_scans(&self, core: u16) -> Vec<Scan> {
        lock(&self.inboxes).get_mut(&core).map(std::mem::take).unwrap_or_default()
    }

    /// Responds with the merged [`Page`] of all cores.
    #[inline(never)]
    pub(crate) fn start(
        handler: &RequestHandler,
        request_id: RequestId,
        tenant: TenantId,
        request: Arc<ConnectionsRequest>,
    ) -> Submission<Response<'static>> {
        let directory = &handler.sessions.shared.directory;
        if directory.requests.count(&tenant) >= REQUESTS_MAX {
            return Submission::error(TOO_MANY_REQUESTS);
        }
        directory.requests.add(tenant, 1);
        let (result, results) = mpsc::channel();
        let scan = Scan { tenant, request: Arc::clone(&request), result };
        lock(&directory.inboxes).values_mut().for_each(|inbox| inbox.push(scan.clone()));
        let connections = handler.connections.clone();
        runtime::spawn(async move {
            let pages = receive_all(results).await;
            let handler = connections.service();
            let merge = move || JsonResponse::ok(&request.merge_pages(pages));
            let response = handler.offload.for_bytes(0).run(Some(tenant), merge).await;
            handler.sessions.shared.directory.requests.add(tenant, -1);
            handler.responder().send(request_id, Response::Json(response));
        });
        Submission::Pending
    }
}

/// Polls, because wakers cannot cross threads.
async fn receive_all(results: mpsc::Receiver<Page>) -> Vec<Page> {
    let mut pages = Vec::new();
    loop {
        match results.try_recv() {
            Ok(page) => pages.push(page),
            Err(mpsc::TryRecvError::Empty) => runtime::sleep(POLL_INTERVAL).await,
            Err(mpsc::TryRecvError::Disconnected) => return pages,
        }
    }
}

impl Scan {
    /// Examines the sessions of this core. Of all its scans, one takes a step in each iteration of
    /// the event loop.
    pub(super) async fn run(self, connections: Connections<RequestHandler>) {
        let sessions = &connections.service().sessions;
        let mut page = Page::default();
        let mut work = STEP_WORK;
        let slots = sessions.all.borrow().capacity();
        for slot in 0..slots {
            if work >= STEP_WORK {
                sessions.scan_turns.take_turn().await;
                work = 0;
            }
            let Some(driver) = sessions.get(slot) else {
                work += 1;
                continue;
            };
            let matches = page.total;
            work += 1 + self.examine(&driver, &mut page);
            if page.total > matches && matches!(self.request.operation, Operation::Close(_)) {
                driver.input(|it, messaging, _| {
                    it.abandon(messaging, CLOSED_BY_ADMIN, Departure::Closed)
                });
            }
        }
        // The receiver is gone only if its core has stopped.
        let _ = self.result.send(page);
    }

    /// Adds a session to the page if it matches. Returns the number of members that it may have visited.
    fn examine(&self, driver: &SessionDriver, page: &mut Page) -> usize {
        let (session, core) = (driver.session.borrow(), driver.handler().event_loop.core());
        let Some(admission) = session.admission().filter(|it| it.tenant == self.tenant) else {
            return 0;
        };
        let client = &admission.client;
        let entry = Entry { driver, admission, messaging: core.messaging_ref() };
        let is_visible = || self.request.scope.as_ref().is_none_or(|it| entry.is_managed_by(it));
        match &self.request.operation {
            Operation::List(selection) => {
                if is_visible() && selection.search.as_ref().is_none_or(|it| entry.contains(it)) {
                    page.total += 1;
                    if selection.after < Some(client.id) {
                        page.offer(selection.limit, client.id.as_u128(), || entry.row());
                    }
                }
            }
            Operation::Close(id) if *id != client.id => return 0,
            Operation::Close(_) if is_visible() => page.total += 1,
            Operation::Close(_) => {}
        }
        entry.messaging.member_count(driver.slot)
    }
}

/// A connected session.
struct Entry<'a> {
    driver: &'a SessionDriver,
    admission: &'a Admission,
    messaging: &'a Messaging,
}

impl Entry<'_> {
    fn has_queue(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        self.messaging.members_of(self.driver.slot).any(|(_, it)| is_wanted(&it.name))
    }

    /// A session without members may call any queue, so it needs the pattern `*`.
    fn is_managed_by(&self, scope: &Scope) -> bool {
        let manages = |queue: &str| scope.allows(Class::Ephemeral, Action::Manage, queue);
        manages("") || (self.has_queue(|_| true) && !self.has_queue(|queue| !manages(queue)))
    }

    /// `search` must be in lower case.
    fn contains(&self, search: &str) -> bool {
        let matches = |text: &str| text.to_lowercase().contains(search);
        let names = &self.admission.client.names;
        let subject = self.admission.principal.subject().map(|subject| &**subject);
        let texts = [subject, names.name.as_deref(), names.library.as_deref()];
        texts.into_iter().flatten().any(matches)
            || matches(&self.admission.client.address())
            || self.has_queue(matches)
    }

    fn row(&self) -> Connection {
        let Entry { driver, admission: Admission { principal, client, .. }, messaging } = self;
        let text = |text: &Option<Box<str>>| text.as_deref().map(str::to_owned);
        Connection {
            id: client.id.to_string(),
            broker: driver.handler().cluster.incarnation.clone(),
            address: client.address(),
            subject: principal.subject().map(|subject| subject.to_string()),
            role: driver.token.borrow().is_some().then(|| principal.level().name().to_owned()),
            library: text(&client.names.library),
            version: text(&client.names.version),
            name: text(&client.names.name),
            age_ms: runtime::now().since(client.connected_at).as_millis() as u64,
            serves: first_names(messaging.workers_of(driver.slot)),
            subscribes: first_names(messaging.subscribers_of(driver.slot)),
            member_count: messaging.member_count(driver.slot) as u64,
            calls: messaging.call_count(driver.slot) as u64,
            unsent_bytes: driver.socket.held_bytes() as u64,
        }
    }
}

/// The first [`NAMES_MAX`] distinct queues of some members, in alphabetical order.
fn first_names<'a>(members: impl Iterator<Item = (u32, &'a QueueAddress)>) -> Vec<String> {
    let mut names = BTreeSet::new();
    for (_, queue) in members {
        names.insert(&*queue.name);
        if names.len() > NAMES_MAX {
            names.pop_last();
        }
    }
    names.into_iter().map(str::to_owned).collect()
}
