//! Calls the interfaces as a guest does, with a real IPC server behind them.

use std::time::Duration;

use futures::future::join_all;
use opus_ipc::{
    client::{Client, Config, Local},
    message::{Code, state::VALUE_BYTES_MAX},
    serve::Peer,
};
use tokio::time::{Instant, sleep};

use self::memory_store::MemoryStore;
use super::{
    bindings::{
        fermyon::spin::{key_value, variables},
        wasi::{keyvalue0_2_0_draft as draft, keyvalue0_2_0_draft2 as draft2},
    },
    *,
};
use crate::http::{calls::StoreCalls, secrets::SecretsCache};

#[path = "../../../tests/http/memory_store.rs"]
mod memory_store;

async fn connect() -> (MemoryStore, StoreCalls) {
    let store = MemoryStore::default();
    let dial = Local::new(store.server(), Peer::component("app"));
    let client = Client::with(Box::new(dial), Config::new("test")).await;
    (store, StoreCalls::new(Some(client.unwrap()), "app"))
}

/// An instance that has opened the default bucket, as [`handle`].
async fn instance(calls: &StoreCalls) -> Imports {
    let buckets = Buckets::new(calls.clone(), false);
    let mut guest = Imports::new(buckets, Arc::default(), Arc::default());
    let opened = draft::store::Host::open(&mut guest, String::new()).await;
    assert_eq!(opened.unwrap().unwrap().rep(), handle().rep());
    guest
}

fn handle() -> Resource<Bucket> {
    Resource::new_borrow(0)
}

async fn set(guest: &mut Imports, pairs: Vec<(String, Vec<u8>)>) -> Result<(), String> {
    let result = draft2::batch::Host::set_many(guest, handle(), pairs).await;
    result.unwrap().map_err(|error| format!("{error:?}"))
}

fn pairs(count: usize, value_bytes: usize) -> Vec<(String, Vec<u8>)> {
    let pair = |index| (format!("{index:05}"), vec![b'1'; value_bytes]);
    (0..count).map(pair).collect()
}

async fn fill(guest: &mut Imports, pairs: &[(String, Vec<u8>)]) {
    for batch in pairs.chunks(100) {
        set(guest, batch.to_vec()).await.unwrap();
    }
}

async fn page(guest: &mut Imports, cursor: Option<u64>) -> draft::store::KeyResponse {
    let page = draft::store::HostBucket::list_keys(guest, handle(), cursor).await;
    page.unwrap().unwrap()
}

#[tokio::test]
async fn each_draft_marks_absent_keys_in_its_own_way() {
    let (_, calls) = connect().await;
    let guest = &mut instance(&calls).await;
    fill(guest, &pairs(3, 1)).await;
    let [kept, gone] = ["00000", "00001"].map(String::from);

    let deleted = draft::batch::Host::delete_many(guest, handle(), vec![gone.clone()]).await;
    deleted.unwrap().unwrap();

    let keys = vec![gone.clone(), kept.clone()];
    let old = draft::batch::Host::get_many(guest, handle(), keys.clone()).await;
    let new = draft2::batch::Host::get_many(guest, handle(), keys).await;
    let one = b"1".to_vec();
    assert_eq!(
        old.unwrap().unwrap(),
        [None, Some((kept.clone(), one.clone()))]
    );
    assert_eq!(new.unwrap().unwrap(), [(gone, None), (kept, Some(one))]);
}

#[tokio::test]
async fn input_beyond_a_limit_never_reaches_the_node() {
    let (store, calls) = connect().await;
    let guest = &mut instance(&calls).await;

    let long_key = vec![("k".repeat(513), Vec::new())];
    let large = [pairs(1, VALUE_BYTES_MAX + 1), pairs(2, VALUE_BYTES_MAX)];
    for batch in [long_key, pairs(129, 0)].into_iter().chain(large) {
        let error = set(guest, batch).await.unwrap_err();
        assert!(error.contains("\"too_large: "), "{error}");
    }
    let opened = guest.buckets.open(&"b".repeat(65)).await;
    assert_eq!(opened.unwrap_err().code, Code::TooLarge);
    let sum = draft::atomics::Host::increment(guest, handle(), "n".into(), u64::MAX).await;
    assert!(format!("{sum:?}").contains("bad_request: "));
    assert_eq!(store.data().calls, 0);

    set(guest, pairs(128, 4_091)).await.unwrap();
    set(guest, pairs(1, VALUE_BYTES_MAX)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn failed_write_reports_its_code_and_is_not_repeated() {
    let (store, calls) = connect().await;
    let guest = &mut instance(&calls).await;

    for (failure, shown) in [
        (Some(Code::NotFound), "NoSuchStore"),
        (Some(Code::Denied), "AccessDenied"),
        (Some(Code::Quota), "\"quota: planned\""),
        (Some(Code::Deadline), "\"deadline: planned\""),
        (None, "\"deadline: the node has not answered"),
    ] {
        store.data().failure = failure;
        store.data().delay = Duration::from_secs(if failure.is_some() { 5 } else { 60 });
        let error = set(guest, pairs(1, 1)).await.unwrap_err();
        assert!(error.contains(shown), "{error}");
    }
    assert_eq!(store.data().calls, 5);
}

#[tokio::test]
async fn numeric_cursor_survives_deletions_and_its_instance() {
    let (_, calls) = connect().await;
    let guest = &mut instance(&calls).await;
    fill(guest, &pairs(2_500, 0)).await;

    for (cursor, first, next) in [
        (1_000, Some("01000"), Some(2_000)),
        (1_500, Some("01500"), Some(2_000)),
        (2_000, Some("02000"), None),
        (u64::MAX, None, None),
    ] {
        let found = page(&mut instance(&calls).await, Some(cursor)).await;
        let found_first = found.keys.first().map(String::as_str);
        assert_eq!((found_first, found.cursor), (first, next));
    }

    let first = page(guest, None).await;
    let listed = first.keys[..100].to_vec();
    let deleted = draft::batch::Host::delete_many(guest, handle(), listed).await;
    deleted.unwrap().unwrap();
    assert_eq!(page(guest, first.cursor).await.keys[0], "01000");
}

#[tokio::test]
async fn spin_lists_all_keys_up_to_a_limit() {
    let (_, calls) = connect().await;
    let guest = &mut instance(&calls).await;
    let long: Vec<_> = (0..8_000)
        .map(|index| (format!("{index:0512}"), Vec::new()))
        .collect();

    fill(guest, &long[..2_001]).await;
    let keys = key_value::HostStore::get_keys(guest, handle()).await;
    let expected = long[..2_001].iter().map(|(key, _)| key);
    assert!(keys.unwrap().unwrap().iter().eq(expected));

    fill(guest, &long[2_001..]).await;
    let keys = key_value::HostStore::get_keys(guest, handle()).await;
    assert!(format!("{:?}", keys.unwrap().err()).contains("too_large: "));
}

#[tokio::test]
async fn swap_fails_after_a_change_to_the_same_value() {
    use draft2::atomics::{CasError, Host, HostCas};

    let (_, calls) = connect().await;
    let guest = &mut instance(&calls).await;
    let absent = HostCas::new(guest, handle(), "00000".into()).await;
    let mut cas = absent.unwrap().unwrap();

    for _ in 0..2 {
        fill(guest, &pairs(1, 1)).await;
        let Err(CasError::CasFailed(newer)) = guest.swap(cas, b"2".into()).await.unwrap() else {
            panic!("the key has changed");
        };
        let current = guest.current(Resource::new_borrow(newer.rep())).await;
        assert_eq!(current.unwrap().unwrap().unwrap(), b"1");
        cas = newer;
    }

    guest.swap(cas, b"2".into()).await.unwrap().unwrap();
    let sum = guest.increment(handle(), "00000".into(), -5).await;
    assert_eq!(sum.unwrap().unwrap(), -3);
}

#[tokio::test]
async fn snapshots_hold_bounded_memory() {
    let (_, calls) = connect().await;
    let guest = &mut instance(&calls).await;
    fill(guest, &pairs(1, VALUE_BYTES_MAX)).await;
    let bucket = guest.bucket(&handle()).unwrap();
    let snapshot = || guest.buckets.snapshot(bucket.clone(), "00000".into());

    let mut held = join_all((0..16).map(|_| snapshot())).await;
    assert_eq!(held.iter().filter(|taken| taken.is_ok()).count(), 15);
    held.clear();
    snapshot().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn large_replies_wait_instead_of_breaking_the_connection() {
    let (store, calls) = connect().await;
    let guest = &mut instance(&calls).await;
    set(guest, pairs(2, 250 << 10)).await.unwrap();
    store.data().delay = Duration::from_secs(1);

    let bucket = guest.bucket(&handle()).unwrap();
    let keys = ["00000", "00001"].map(String::from);
    for values in join_all((0..32).map(|_| guest.buckets.get_many(&bucket, &keys))).await {
        assert_eq!(values.unwrap().into_iter().flatten().count(), 2);
    }
}

#[tokio::test]
async fn bucket_opens_as_soon_as_an_update_adds_a_store() {
    let (store, calls) = connect().await;
    store.data().failure = Some(Code::NotFound);
    let secrets = SecretsCache::start(calls.clone()).current().await.unwrap();
    let mut buckets = Buckets::new(calls, !secrets.has_store);
    assert_eq!(buckets.open("").await.unwrap_err().code, Code::NotFound);

    store.data().failure = None;
    assert_eq!(buckets.open("").await, buckets.open("default").await);
    buckets.open("").await.unwrap();
}

#[tokio::test]
async fn secrets_override_public_variables() {
    let (store, calls) = connect().await;
    store.data().secrets = vec![
        ("binary".into(), vec![0xff].into()),
        ("token".into(), "swordfish".into()),
    ];
    let secrets = SecretsCache::start(calls).current().await.unwrap();
    let env = ["binary", "colour", "token"].map(|name| (name.to_owned(), "public".to_owned()));
    let guest = &mut Imports::new(Buckets::default(), env.into(), secrets);

    let all = config::Host::get_all(guest).unwrap().unwrap();
    let all: Vec<_> = all.iter().map(|(name, text)| [name, text]).collect();
    assert_eq!(all, [["colour", "public"], ["token", "swordfish"]]);
    for (name, shown) in [
        ("token", "swordfish"),
        ("colour", "public"),
        ("binary", "not UTF-8"),
        ("other", "Undefined"),
    ] {
        let found = variables::Host::get(guest, name.into()).unwrap();
        assert!(format!("{found:?}").contains(shown), "{found:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn secrets_follow_changes_and_outlast_an_outage() {
    let (store, calls) = connect().await;
    let set = |text: &'static str| store.data().secrets = vec![("token".into(), text.into())];
    store.data().failure = Some(Code::Unavailable);
    store.data().delay = Duration::from_millis(100);
    let cache = SecretsCache::start(calls);
    let token = async || {
        let secrets = cache.current().await.map_err(|fault| fault.code)?;
        Ok(secrets.values["token"].clone().unwrap())
    };
    assert_eq!(token().await, Err(Code::Unavailable));

    store.data().failure = None;
    set("first");
    assert_eq!(token().await.unwrap(), "first");
    set("second");
    sleep(Duration::from_secs(4)).await;
    assert_eq!(token().await.unwrap(), "second");

    store.data().delay = Duration::from_secs(5);
    for (code, wait_ms) in [(Code::Unavailable, 2_000), (Code::NotFound, 250)] {
        store.data().failure = Some(code);
        sleep(Duration::from_secs(10)).await;
        let start = Instant::now();
        assert_eq!(token().await.unwrap(), "second");
        assert_eq!(start.elapsed().as_millis(), wait_ms);
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!(token().await.unwrap(), "second");
}

#[tokio::test(start_paused = true)]
async fn application_without_a_store_rarely_asks_and_never_waits() {
    let (store, calls) = connect().await;
    store.data().failure = Some(Code::NotFound);
    store.data().delay = Duration::from_millis(10);
    let cache = SecretsCache::start(calls);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(store.data().calls, 1, "an idle replica asks once");
    cache.current().await.unwrap();

    let start = Instant::now();
    for _ in 0..1_000 {
        assert!(!cache.current().await.unwrap().has_store);
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(start.elapsed(), Duration::from_secs(10));
    assert_eq!(store.data().calls, 8);
}
