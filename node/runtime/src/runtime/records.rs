//! The local Kademlia record store, which the directory and the service endpoints share.

use libp2p::kad::{
    self, Quorum, Record,
    store::{MemoryStore, RecordStore},
};
use opus_dicast::DirectoryName;
use opus_transport::net::{KAD_RECORD_TTL, KAD_RECORDS_MAX, record};
use web_time::Instant;

use super::ctx::RuntimeCtx;

/// The value stored locally under `key`.
pub(super) fn read(ctx: &mut RuntimeCtx, key: &[u8]) -> Option<Vec<u8>> {
    let kad = ctx.swarm.behaviour_mut().reach.kad.as_mut()?;
    let record = kad.store_mut().get(&kad::RecordKey::new(&key))?;
    Some(record.value.clone())
}

/// Stores a record until it expires, for at most [`KAD_RECORD_TTL`]. With `replicate`, also sends
/// it to the nodes closest to its key. Returns whether it was stored.
pub(super) fn write(
    ctx: &mut RuntimeCtx,
    key: &[u8],
    value: Vec<u8>,
    expires: Option<Instant>,
    replicate: bool,
) -> bool {
    let root = root_key(&ctx.options.network);
    let Some(kad) = ctx.swarm.behaviour_mut().reach.kad.as_mut() else {
        return false;
    };
    // The local copy would otherwise never expire.
    let latest = Instant::now() + KAD_RECORD_TTL;
    let record = Record {
        expires: Some(expires.map_or(latest, |at| at.min(latest))),
        ..Record::new(kad::RecordKey::new(&key), value)
    };
    // Kademlia replicates a record only if the local store accepts it.
    make_room(kad.store_mut(), replicate || record.key == root);
    let written = if replicate {
        kad.put_record(record, Quorum::One).map(drop)
    } else {
        kad.store_mut().put(record)
    };
    if let Err(error) = &written {
        tracing::debug!(?error, "failed to store a record");
    }
    written.is_ok()
}

/// The key of the root's record.
fn root_key(network: &str) -> kad::RecordKey {
    kad::RecordKey::new(&record::key_of(network, DirectoryName::Root))
}

/// Drops expired records if the store is full. With `evict`, also drops a live one if necessary,
/// because any node can fill the store with site labels.
fn make_room(store: &mut MemoryStore, evict: bool) {
    if store.records().count() < KAD_RECORDS_MAX {
        return;
    }
    let now = Instant::now();
    store.retain(|_, record| record.expires.is_none_or(|at| at > now));
    let soonest = store.records().min_by_key(|record| record.expires);
    let soonest = soonest.map(|record| record.key.clone());
    if let Some(key) = soonest.filter(|_| evict && store.records().count() >= KAD_RECORDS_MAX) {
        store.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use libp2p::{PeerId, kad::store::MemoryStoreConfig};
    use opus_dicast::label::Label;

    use super::*;

    fn record(index: u16, left: Duration) -> Record {
        let mut label = [0; 16];
        label[..2].copy_from_slice(&index.to_be_bytes());
        let key = record::key_of("main", DirectoryName::Label(Label(label)));
        Record {
            expires: Some(Instant::now() + left),
            ..Record::new(kad::RecordKey::new(&key), Vec::new())
        }
    }

    #[test]
    fn full_store_admits_the_root_and_drops_expired_records() {
        let limits = MemoryStoreConfig {
            max_records: KAD_RECORDS_MAX,
            ..Default::default()
        };
        let mut store = MemoryStore::with_config(PeerId::random(), limits);
        let full = u16::try_from(KAD_RECORDS_MAX).unwrap();
        let long = Duration::from_secs(900);
        for index in 0..full {
            store.put(record(index, long)).unwrap();
        }
        make_room(&mut store, false);
        assert!(store.put(record(full, long)).is_err());
        let root = Record::new(root_key("main"), Vec::new());
        make_room(&mut store, true);
        store.put(root).unwrap();
        assert!(store.get(&root_key("main")).is_some());
        // The record closest to expiry was evicted. Now another one expires.
        let stale = record(7, Duration::ZERO);
        store.put(stale.clone()).unwrap();
        make_room(&mut store, false);
        assert!(store.get(&stale.key).is_none());
        store.put(record(full, long)).unwrap();
    }
}
