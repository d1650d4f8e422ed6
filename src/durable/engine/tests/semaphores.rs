//! Semaphores: the work of each operation, and the cached slots against the stored rows.

use super::*;

const TTL_MS: i64 = 1_000;

fn lock(owner: u32, action: LockAction) -> Command {
    Command::Locks(vec![LockOp { name: "s".into(), owner: Some(owner.to_string().into()), action }])
}

fn acquire(owner: u32, limit: u32) -> Command {
    lock(owner, LockAction::Acquire { ttl_us: TTL_MS * 1_000, limit })
}

fn granted(reply: Result<Reply, RequestError>) -> Option<Permit> {
    let Ok(Reply::Locks(mut results, _)) = reply else { panic!("the request was rejected") };
    match results.remove(0).1 {
        LockOutcome::Granted { permit, .. } => Some(permit),
        _ => None,
    }
}

fn slot_of(engine: &mut Harness, owner: u32, limit: u32) -> Option<u32> {
    granted(engine.call(acquire(owner, limit))).map(|permit| permit.slot)
}

fn write_key(engine: &mut Harness, key: &str, action: KvAction) {
    let (namespace, key) = (LOCKS_NAMESPACE.into(), key.into());
    let op = KvOp { name: "op", namespace, key, action, expect: None, required: false };
    engine.write(vec![op], vec![]);
}

#[test]
fn work_of_each_holder_is_independent_of_the_limit() {
    const LIMIT: u32 = 1_000;
    for is_concurrent in [false, true] {
        let mut engine = Harness::new(AMPLE_BYTES);
        let submit = if is_concurrent { Harness::submit } else { Harness::start };
        let requests = Vec::from_iter((0..LIMIT).map(|n| submit(&mut engine, acquire(n, LIMIT))));
        engine.run();
        for (slot, request) in (0..).zip(requests) {
            let permit = granted(engine.reply(request)).unwrap();
            assert_eq!(permit.slot, slot);
            assert_eq!(slot_of(&mut engine, slot, LIMIT), Some(slot));
            let renew = LockAction::Renew { slot, token: permit.row.version, ttl_us: 1 };
            let token = granted(engine.call(lock(slot, renew))).unwrap().row.version;
            engine.call(lock(slot, LockAction::Release { slot, token })).unwrap();
        }
        assert!(engine.store.kv.is_empty());
        assert!(engine.work < 20 * LIMIT as usize, "{}", engine.work);
    }
}

#[test]
fn acquire_sees_expiry_kv_writes_and_other_limits() {
    warm_and_cold(|engine| {
        let put = |json: &str| KvAction::Put { value: json.into(), ttl_us: None };
        assert_eq!([0, 1, 2].map(|owner| slot_of(engine, owner, 2)), [Some(0), Some(1), None]);
        write_key(engine, "s#0", KvAction::Delete);
        write_key(engine, "s#00", put("0"));
        write_key(engine, "s#2", put(r#"{"owner":"9"}"#));
        assert_eq!([2, 3, 9].map(|owner| slot_of(engine, owner, 4)), [Some(0), Some(3), Some(2)]);
        assert_eq!([1, 2].map(|limit| slot_of(engine, 3, limit)), [None, None]);
        write_key(engine, "s#1", put(r#"{"owner":"8"}"#));
        engine.advance(TTL_MS);
        assert_eq!([3, 8, 2].map(|owner| slot_of(engine, owner, 4)), [Some(0), Some(1), Some(3)]);
        engine.tenant = TenantId::from_u128(2);
        assert_eq!(slot_of(engine, 4, 4), Some(0));
    });
}

#[test]
fn failed_commit_frees_its_slot() {
    let mut engine = Harness::new(AMPLE_BYTES);
    assert_eq!(slot_of(&mut engine, 0, 2), Some(0));
    engine.commit_hook = |_| super::failures::statement_error(true);
    let request = engine.start(acquire(1, 2));
    assert!(engine.has_failed(request));
    engine.commit_hook = |_| Ok(());
    assert_eq!(slot_of(&mut engine, 2, 2), Some(1));
}

#[test]
fn cached_slots_outlast_their_rows_and_count_towards_the_budget() {
    const CACHE_BYTES: usize = 32 << 10;
    let mut engine = Harness::new(CACHE_BYTES);
    for owner in 0..200 {
        assert_eq!(slot_of(&mut engine, owner, 200), Some(owner));
    }
    assert!(engine.work < 20 * 200, "{}", engine.work);
    assert_eq!([0, 200].map(|owner| slot_of(&mut engine, owner, 200)), [Some(0), None]);
    assert_eq!(slot_of(&mut engine, 200, 1_000), Some(200));
    assert!(engine.scheduler.cache.usage.bytes() <= CACHE_BYTES);
    assert!(engine.scheduler.cache.semaphore(engine.tenant, &"s".into()).is_empty());
}
