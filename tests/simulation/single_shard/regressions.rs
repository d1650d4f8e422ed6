//! Minimal reproductions of bugs found by the single-shard simulation.

use std::sync::Arc;

use bytes::Bytes;
use queen_channel::mesh;
use queen_ephemeral::registry::{QueueRegistry, RegistryConfig};
use queen_ephemeral::shard::{Shard, ShardSettings};
use queen_ephemeral::types::{
    Ack, AckItem, AckStatus, Command, Configure, Incarnation, MessageId, Pop, Popped, Push,
    QueueOptions, Reply, WindowBuffer,
};
use queen_server::ShardCore;
use queen_types::{GroupName, MonoTime, PartitionName, QueueName, RequestId, TenantId};

use crate::requests::into_reply;
use queen_messaging::SharedMessaging;

const INCARNATION: Incarnation = Incarnation(7);
const LINGER_MS: u64 = 2_000;

struct Core {
    core: ShardCore,
    now: MonoTime,
    clients: u32,
}

impl Core {
    fn new() -> Core {
        let registry = Arc::new(QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 20,
            queue_bytes: 1 << 16,
            queue_length: 1_000,
            lease_ms: 60_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 1,
            shards: 1,
            group_expires_ms: None,
            max_ttl_ms: None,
        }));
        let settings = ShardSettings {
            incarnation: INCARNATION,
            shard: 0,
            shards: 1,
            ttl_tick_ms: 1,
            linger_ms: LINGER_MS,
            implicit_idle_ms: 0,
        };
        let shard = Shard::new(settings, Arc::clone(&registry));
        Core {
            core: ShardCore::new(
                mesh(1, 1, 1).remove(0),
                shard,
                SharedMessaging::new(&registry, 0),
            ),
            now: MonoTime::ZERO,
            clients: 0,
        }
    }

    fn request_id(&mut self) -> RequestId {
        self.clients += 1;
        RequestId { core: 0, connection: self.clients, request: 0, followers: 0, generation: 0 }
    }

    fn command(&mut self, command: Command<'_>) -> Option<Reply> {
        let request_id = self.request_id();
        self.core.command(self.now, request_id, TenantId::DEFAULT, command).ready().map(into_reply)
    }

    fn sleep(&mut self, ms: u64) {
        let target = self.now.after_ms(ms);
        while let Some(next) = self.core.next_deadline().filter(|next| *next <= target) {
            self.now = self.now.max(next);
            self.core.tick(self.now);
        }
        self.now = target;
    }

    fn push(&mut self, partition: &str, payloads: &[&'static str]) {
        let command = Command::Push(Push {
            queue: QueueName::new("q").expect("a name"),
            partition: PartitionName::new(partition).expect("a name"),
            payloads: Vec::from_iter(payloads.iter().map(|&payload| Bytes::from(payload))).into(),
            ttls_ms: Vec::new(),
        });
        let reply = self.command(command);
        assert!(matches!(reply, Some(Reply::Pushed { .. })), "{reply:?}");
    }

    fn pop(&mut self, partition: Option<&str>, group: &str, batch: u32) -> Popped {
        let command = pop(partition, group, batch, None);
        match self.command(command) {
            Some(Reply::Popped(popped)) => popped,
            other => panic!("{other:?}"),
        }
    }

    fn park(&mut self, partition: Option<&str>, batch: u32) -> RequestId {
        let reply = self.command(pop(partition, "g", batch, Some(60_000)));
        assert!(reply.is_none(), "{reply:?}");
        RequestId { core: 0, connection: self.clients, request: 0, followers: 0, generation: 0 }
    }

    fn configure(&mut self, window_buffer: WindowBuffer) {
        let reply = self.command(Command::Configure(Box::new(Configure {
            queue: QueueName::new("q").expect("a name"),
            options: QueueOptions { window_buffer, ..QueueOptions::default() },
            options_as_sent: "{}".into(),
            must_exist: false,
            stored: false,
        })));
        assert!(matches!(reply, Some(Reply::Configured { .. })), "{reply:?}");
    }

    fn complete(&mut self, popped: &Popped, group: &str) {
        let acks = popped.messages.iter().map(|msg| {
            let id = MessageId {
                incarnation: INCARNATION,
                partition: &msg.partition,
                sequence: msg.sequence,
            };
            AckItem { id: id.to_string().into(), status: AckStatus::Completed, attempts: None }
        });
        let command = Command::Ack(Ack {
            queue: QueueName::new("q").expect("a name"),
            group: GroupName::new(group).expect("a name"),
            acks: acks.collect(),
        });
        self.command(command);
    }

    fn requeue(&mut self, popped: Popped) {
        self.core.requeue(self.now, popped);
    }

    /// Drains the deferred replies and returns their payloads.
    fn take_replies(&mut self) -> Vec<(RequestId, Vec<String>)> {
        self.core.shard().check();
        let replies = std::iter::from_fn(|| crate::requests::next_reply(&mut self.core));
        let texts = replies.map(|completion| match completion.reply {
            Reply::Popped(popped) => (completion.request_id, texts(&popped)),
            other => panic!("{other:?}"),
        });
        texts.collect()
    }
}

fn pop(partition: Option<&str>, group: &str, batch: u32, wait_ms: Option<u64>) -> Command<'static> {
    Command::Pop(Pop {
        queue: QueueName::new("q").expect("a name"),
        partition: partition.map(|name| PartitionName::new(name.to_owned()).expect("a name")),
        group: GroupName::new(group.to_owned()).expect("a name"),
        batch,
        wait_ms,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: false,
    })
}

fn texts(popped: &Popped) -> Vec<String> {
    let text = |payload: &Bytes| String::from_utf8(payload.to_vec()).expect("text");
    popped.messages.iter().map(|msg| text(&msg.payload)).collect()
}

const WINDOW: WindowBuffer = WindowBuffer { ms: 0, count: 3 };

#[test]
fn requeue_does_not_rewind_cursor() {
    let mut core = Core::new();
    core.push("a", &["1", "2"]);
    let first = core.pop(Some("a"), "g", 1);
    let second = core.pop(Some("a"), "g", 1);
    core.requeue(first);
    let again = core.pop(Some("a"), "g", 1);
    assert_eq!(
        (texts(&again), again.messages.iter().next().unwrap().attempts),
        (vec!["1".to_owned()], 1)
    );
    core.complete(&second, "g");
    assert!(core.pop(Some("a"), "g", 9).messages.is_empty());
    assert!(core.take_replies().is_empty());
}

#[test]
fn message_lingering_after_late_ack_is_freed() {
    let mut core = Core::new();
    core.push("a", &["1"]);
    let popped = core.pop(Some("a"), "g", 1);
    core.sleep(1_000);
    core.complete(&popped, "g");
    core.sleep(LINGER_MS + 1);
    assert!(core.pop(Some("a"), "late", 9).messages.is_empty());
}

#[test]
fn requeue_leaves_no_gap_in_lingering_messages() {
    let mut core = Core::new();
    core.push("a", &["1", "2"]);
    let first = core.pop(Some("a"), "g", 1);
    core.complete(&first, "g");
    let Command::Pop(mut settled) = pop(Some("a"), "g", 1, None) else { unreachable!() };
    settled.auto_ack = true;
    let Some(Reply::Popped(second)) = core.command(Command::Pop(settled)) else {
        panic!("no reply")
    };
    core.requeue(second);
    let second = core.pop(Some("a"), "g", 1);
    core.complete(&second, "g");
    assert_eq!(texts(&core.pop(Some("a"), "late", 9)), ["1", "2"]);
}

#[test]
fn disabling_window_wakes_waiter() {
    let mut core = Core::new();
    core.configure(WINDOW);
    let older = core.park(Some("a"), 9);
    core.push("a", &["1"]);
    assert!(core.take_replies().is_empty());
    core.configure(WindowBuffer::default());
    assert_eq!(core.take_replies(), [(older, vec!["1".to_owned()])]);
}

#[test]
fn cancelling_window_unblocks_younger_waiter() {
    let mut core = Core::new();
    core.configure(WINDOW);
    let older = core.park(None, 9);
    let younger = core.park(Some("a"), 1);
    core.push("a", &["1"]);
    assert!(core.take_replies().is_empty());
    core.core.cancel(core.now, older);
    assert_eq!(core.take_replies(), [(younger, vec!["1".to_owned()])]);
}

#[test]
fn wildcard_pop_does_not_steal_from_older_window() {
    let mut core = Core::new();
    core.configure(WINDOW);
    let older = core.park(Some("a"), 9);
    core.push("a", &["1"]);
    core.park(None, 1);
    core.push("a", &["2", "3"]);
    let all = ["1", "2", "3"].map(str::to_owned).to_vec();
    assert_eq!(core.take_replies(), [(older, all)]);
}

#[test]
fn filling_window_elsewhere_unblocks_younger_waiter() {
    let mut core = Core::new();
    core.configure(WINDOW);
    // Partition b comes before a in the round robin.
    core.pop(None, "g", 1);
    core.push("b", &["0"]);
    assert_eq!(texts(&core.pop(Some("b"), "g", 1)), ["0"]);
    let older = core.park(None, 2);
    let younger = core.park(Some("a"), 1);
    core.push("a", &["1"]);
    assert!(core.take_replies().is_empty());
    core.push("b", &["2", "3"]);
    let elsewhere = ["2", "3"].map(str::to_owned).to_vec();
    let left = vec!["1".to_owned()];
    assert_eq!(core.take_replies(), [(older, elsewhere), (younger, left)]);
}
