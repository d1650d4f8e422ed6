//! Calls, published messages and members, with their addresses.

mod address;
mod call;
mod member;
mod request;
mod service_report;
mod topic;
mod user_failures;

pub use address::{LinkId, QueueAddress, ShardRoute};
pub use call::{
    Body, Call, CallId, CallKind, CallOptions, CallOrigin, CallerEvent, NewCall, Outcome,
    RoutingKey,
};
pub use member::{
    Instance, ListMembers, Member, MemberChange, MemberId, MemberKind, MemberPage, MemberRange,
};
pub use request::{Publish, QueueOperation, QueueRequest};
pub use service_report::{
    CallError, CallerName, OTHER_SERVICES, RecentCalls, RunningCall, ServiceLoad, ServiceReport,
    WorkerReport, WorkerTotals,
};
pub use topic::{Destination, LogAddress, LogKind, Publication, Stream, TopicMessages};
pub use user_failures::UserFailures;
