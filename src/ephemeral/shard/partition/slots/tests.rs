//! Tests of the array, of lingering and of chunks.

use proptest::prelude::*;

use super::*;

fn payload() -> Bytes {
    Bytes::from_static(b"0123456789")
}

fn at_ms(ms: u64) -> PushStamp {
    PushStamp::ZERO.next(MonoTime::ZERO.after_ms(ms))
}

fn push(slots: &mut Slots, pushed: PushStamp) -> u64 {
    slots.push(vec![payload()].into(), pushed);
    slots.tail() - 1
}

fn free(slots: &mut Slots, sequence: u64) -> u64 {
    slots.free_live(sequence..sequence + 1)
}

/// Returns the payload's size, and whether it lingers.
fn retire(slots: &mut Slots, sequence: u64) -> (u64, bool) {
    let (bytes, lingering) = slots.retire(sequence..sequence + 1, true);
    (bytes, !lingering.is_empty())
}

/// Pushes and consumes a batch in each of these milliseconds. Returns how many messages then linger.
fn pass_through(slots: &mut Slots, batch: usize, times_ms: impl Iterator<Item = u64>) -> u64 {
    for ms in times_ms {
        let first = slots.tail();
        slots.push(vec![payload(); batch].into(), at_ms(ms));
        slots.retire(first..slots.tail(), true);
        slots.finish_releases();
        let oldest = slots.oldest_stored().unwrap_or(slots.tail());
        assert_eq!(slots.tail() - oldest, slots.lingering().messages, "the history has a gap");
    }
    slots.check();
    slots.lingering().messages
}

fn filled(count: u64) -> Slots {
    let mut slots = Slots::new(100);
    for number in 0..count {
        assert_eq!(push(&mut slots, PushStamp(number)), 100 + number);
    }
    slots
}

#[test]
fn stuck_message_does_not_grow_array() {
    let mut slots = filled(1);
    for _ in 0..100_000 {
        let sequence = push(&mut slots, PushStamp::ZERO);
        free(&mut slots, sequence);
    }
    assert!(slots.capacity() <= 8, "{}", slots.capacity());
    assert_eq!(slots.oldest_live(), Some(100));
    assert_eq!(slots.next_stored(0), Some(100));
    slots.check();
    assert_eq!(free(&mut slots, 100), 10);
    assert_eq!((slots.live(), slots.oldest_stored()), (0, None));
}

#[test]
fn lingering_is_bounded_and_freed_oldest_first() {
    let mut slots = filled(0);
    for number in 0..5_000 {
        let sequence = push(&mut slots, at_ms(2 * number));
        assert_eq!(retire(&mut slots, sequence), (10, true));
    }
    assert_eq!(slots.capacity(), LINGER_SLOTS_MAX);
    let oldest = slots.oldest_stored().expect("stored");
    let stored = (oldest..slots.tail()).filter(|&sequence| slots.get(sequence).is_some());
    assert_eq!(stored.count() as u64, slots.lingering().messages);
    slots.check();
    assert_eq!(slots.free_old_lingering(|_| true, &mut 10), Progress::OutOfSteps);
    assert_eq!(slots.oldest_stored(), Some(oldest + 10));
    assert_eq!(slots.free_old_lingering(|_| true, &mut 5_000), Progress::Finished);
    slots.shrink();
    assert_eq!((slots.capacity(), slots.lingering()), (0, LingerTotal::default()));
}

#[test]
fn freed_messages_return_their_slots_behind_stored_ones() {
    for (kept, lingers) in [1, 300, 1_300].into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut slots = filled(10_000);
        if lingers {
            (100..100 + kept).for_each(|sequence| _ = retire(&mut slots, sequence));
        }
        (100 + kept..10_100).for_each(|sequence| _ = free(&mut slots, sequence));
        let stored = (slots.live() + slots.lingering().messages) as usize;
        assert!(slots.overhead_bytes() <= 1_000 + 200 * stored, "{kept} {lingers}");
        assert_eq!(slots.live(), if lingers { 0 } else { kept });
        slots.check();
    }
}

#[test]
fn message_below_floor_does_not_linger() {
    let mut slots = filled(4);
    retire(&mut slots, 102);
    slots.free_lingering_through(102, 102);
    assert_eq!(retire(&mut slots, 101), (10, false));
    assert_eq!(retire(&mut slots, 103), (10, true));
    slots.check();
}

#[test]
fn retiring_overflow_message_keeps_newer_ones() {
    let mut slots = filled(1);
    for _ in 0..64 {
        let sequence = push(&mut slots, PushStamp::ZERO);
        free(&mut slots, sequence);
    }
    let newest = push(&mut slots, PushStamp::ZERO);
    retire(&mut slots, newest);
    assert_eq!(retire(&mut slots, 100).0, 10);
    assert_eq!(slots.next_stored(0), Some(newest));
    slots.check();
}

#[test]
fn revive_into_array_and_overflow() {
    let mut slots = filled(3);
    free(&mut slots, 100);
    retire(&mut slots, 101);
    slots.revive(100, payload(), PushStamp::ZERO, 0);
    slots.revive(101, payload(), PushStamp::ZERO, 0);
    assert_eq!(slots.live(), 3);
    assert_eq!(slots.oldest_live(), Some(100));
    slots.check();
}

#[test]
fn busy_ring_keeps_no_history_until_it_is_quiet() {
    for batch in [1, 100] {
        let mut slots = filled(0);
        // 2,000 messages a second.
        let times_ms = |seconds: Range<u64>| {
            (2_000 * seconds.start..2_000 * seconds.end).step_by(batch).map(|it| it / 2)
        };
        assert_eq!(pass_through(&mut slots, batch, times_ms(0..3)), 0);
        for ms in times_ms(3..6) {
            assert_eq!(pass_through(&mut slots, batch, [ms].into_iter()), 0, "at {ms}");
        }
        assert_eq!(pass_through(&mut slots, 5, [7_100, 7_101].into_iter()), 10);
    }
}

#[test]
fn quiet_ring_and_single_burst_keep_their_history() {
    for batch in [1, 10, 100] {
        let burst = std::iter::repeat_n(0, 1_000 / batch);
        assert_eq!(pass_through(&mut filled(0), batch, burst.clone()), 1_000);

        // 900 messages a second, and then a burst.
        let mut slots = filled(0);
        let steady = (0..9_000).step_by(batch).map(|it| it * 10 / 9);
        assert_eq!(pass_through(&mut slots, batch, steady), LINGER_SLOTS_MAX as u64);
        let later = burst.map(|_| 20_000);
        assert_eq!(pass_through(&mut slots, batch, later), LINGER_SLOTS_MAX as u64);
    }
}

#[test]
fn short_burst_keeps_its_newest_messages() {
    for batches in [&[600, 500][..], &[100; 25], &[512, 10_000]] {
        let mut slots = filled(0);
        let kept = batches.iter().map(|&batch| pass_through(&mut slots, batch, 0..1)).last();
        assert!(kept >= Some(LINGER_SLOTS_MAX as u64), "{batches:?}: {kept:?}");
    }
}

#[test]
fn backlog_lingers_however_fast_it_arrived() {
    let mut slots = filled(0);
    (0..50).for_each(|_| slots.push(vec![payload(); 100].into(), at_ms(0)));
    assert_eq!(slots.retire(100..5_100, true).1, 100..5_100);
}

#[test]
fn response_does_not_keep_a_chunk_for_a_small_part() {
    let mut slots = filled(0);
    slots.push(vec![payload(); 100].into(), PushStamp::ZERO);
    let take = |count: u64| slots.run(slots.get(100).unwrap(), 101..100 + count, |_| true);
    assert_eq!(take(100).count(), 100);
    assert!(take(49).into_bytes().is_unique());
    assert!(!take(51).into_bytes().is_unique());
}

proptest! {
    #[test]
    fn chunks_stay_half_used_under_any_pattern_of_acks(
        (sizes, order) in prop::collection::vec(prop_oneof![9 => 1..30usize, 1 => 1..1_500usize], 1..400)
            .prop_flat_map(|sizes| {
                let order = Just(Vec::from_iter(0..sizes.len() as u64)).prop_shuffle();
                (Just(sizes), order)
            }),
        acks_per_request in 1..20usize,
    ) {
        let texts = Vec::from_iter(sizes.iter().enumerate().map(|(at, &size)| Bytes::from(vec![at as u8; size])));
        let mut slots = Slots::new(0);
        slots.push(texts.clone().into(), PushStamp::ZERO);
        for acks in order.chunks(acks_per_request) {
            acks.iter().for_each(|&sequence| _ = free(&mut slots, sequence));
            slots.finish_releases();
            slots.check();
            let unused_bytes = slots.chunks.as_deref().map_or(0, Chunks::overhead_bytes) as u64;
            prop_assert!(unused_bytes <= 1_000 + slots.live_bytes() + 2 * slots.live());
            let mut from = 0;
            while let Some(first) = slots.next_stored(from) {
                let run = slots.run(slots.get(first).unwrap(), first + 1..u64::MAX, |_| true);
                from = first + run.count() as u64;
                prop_assert!(run.iter().eq(&texts[first as usize..from as usize]));
            }
        }
        prop_assert!(slots.chunks.is_none());
    }
}
