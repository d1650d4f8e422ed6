//! Replayed dead letters among the messages of several groups, in random order.

use super::*;

const GROUPS: [&str; 3] = ["a", "b", "c"];
const MAX_SIZE: usize = 12;

/// What each group has yet to receive, as message numbers and payloads.
#[derive(Default)]
struct Model {
    pending: [VecDeque<(usize, String)>; 3],
    dead_letters: Vec<(usize, String)>,
    messages: usize,
}

impl Model {
    fn backlog(&self) -> usize {
        let numbers = self.pending.iter().flatten().map(|(number, _)| number);
        std::collections::BTreeSet::from_iter(numbers).len()
    }

    fn append(&mut self, groups: std::ops::Range<usize>, payload: &str) {
        self.messages += 1;
        for pending in &mut self.pending[groups] {
            pending.push_back((self.messages, payload.to_owned()));
        }
    }

    fn push(&mut self, engine: &mut Harness, id: &str, ttl_ms: Option<u64>) {
        let result = engine.call(Command::Push(vec![PushItem { ttl_ms, ..item(id) }]));
        assert_eq!(result.is_ok(), self.backlog() < MAX_SIZE, "{result:?}");
        if result.is_ok() && ttl_ms.is_none() {
            self.append(0..3, id);
        }
        engine.advance(1_000);
    }

    fn consume(&mut self, engine: &mut Harness, group: usize, batch: u32, status: AckStatus) {
        let messages = engine.pop(Pop { batch, ..of_group(GROUPS[group]) });
        assert_eq!(messages.is_empty(), self.pending[group].is_empty());
        let mut acks = Vec::new();
        for message in messages {
            let (_, payload) = self.pending[group].pop_front().expect("no more than is pending");
            assert_eq!(message, &*payload);
            acks.push(Ack { status, group: GROUPS[group].into(), ..message.ack() });
            self.dead_letters.extend((status == AckStatus::DeadLetter).then_some((group, payload)));
        }
        engine.call(Command::Ack(acks)).unwrap();
    }

    fn replay(&mut self, engine: &mut Harness) {
        if self.backlog() + self.dead_letters.len() <= MAX_SIZE {
            engine.call(replay_all()).unwrap();
            for (group, payload) in std::mem::take(&mut self.dead_letters) {
                self.append(group..group + 1, &payload);
            }
        }
    }
}

#[test]
fn each_group_receives_its_own_replays_and_the_backlog_is_exact() {
    warm_and_cold(|engine| {
        engine.configure(|options| {
            options.max_size = Set(MAX_SIZE as u64);
            options.on_expired = Set(OnExpired::Drop);
        });
        engine.start_tickers();
        GROUPS.iter().for_each(|group| assert_eq!(engine.pop(of_group(group)), NOTHING));
        let mut model = Model::default();
        for step in 0..3_000_u64 {
            let random = crate::storage::hash_of(&step.to_le_bytes());
            let (group, batch) = ((random >> 8) as usize % 3, 1 + (random >> 16) as u32 % 5);
            match random % 16 {
                0..=4 => model.push(engine, &step.to_string(), None),
                5 => model.push(engine, &step.to_string(), Some(100)),
                6 => model.consume(engine, group, batch.min(2), AckStatus::DeadLetter),
                7 | 8 => model.replay(engine),
                9 => engine.restart(),
                _ => model.consume(engine, group, batch, AckStatus::Completed),
            }
        }
    });
}
