//! dicast's directory in Kademlia: lookups, publications and the records stored for other nodes.
//!
//! A record lists a few contacts under a name ([`opus_transport::net::record`]). Any node can
//! write it and the last write wins, so records are only hints. Without Kademlia, dicast runs
//! without a directory.

use libp2p::kad::{self, GetRecordOk, InboundRequest, PeerRecord, QueryId, QueryResult};
use opus_core::Contact;
use opus_dicast::DirectoryName;
use opus_transport::net::record;

use super::{ctx::RuntimeCtx, endpoints, records};

/// Maximum number of lookups in progress. dicast looks up the root at most every ten seconds, and
/// an agent looks up each label of its members. Overflow: the oldest is cancelled.
const LOOKUPS_MAX: usize = 8;

/// A lookup ends after this many distinct records.
const RECORDS_MAX: usize = 3;

/// The lookups in progress, and the counters.
#[derive(Debug, Default)]
pub(super) struct Directory {
    /// Oldest first.
    lookups: Vec<Lookup>,
    counts: DirectoryCounts,
}

/// Counters of the directory since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryCounts {
    /// Records that this node has started to publish.
    pub published: u64,
    /// Records stored for other nodes.
    pub stored: u64,
    /// Records of other nodes that were rejected.
    pub refused: u64,
    /// Records received from other nodes in lookups.
    pub found: u64,
}

#[derive(Debug)]
struct Lookup {
    query: QueryId,
    name: DirectoryName,
    found: Vec<Vec<Contact>>,
}

impl Directory {
    /// Starts a lookup of `name`.
    pub(super) fn look_up(&mut self, ctx: &mut RuntimeCtx, name: DirectoryName) {
        let key = record::key_of(&ctx.options.network, name);
        let Some(kad) = ctx.swarm.behaviour_mut().reach.kad.as_mut() else {
            return;
        };
        if self.lookups.len() >= LOOKUPS_MAX {
            let oldest = self.lookups.remove(0);
            if let Some(mut query) = kad.query_mut(&oldest.query) {
                query.finish();
            }
        }
        let query = kad.get_record(kad::RecordKey::new(&key));
        self.lookups.push(Lookup {
            query,
            name,
            found: Vec::new(),
        });
    }

    /// Publishes a record of `name`, replacing the previous one.
    pub(super) fn publish(
        &mut self,
        ctx: &mut RuntimeCtx,
        name: DirectoryName,
        contacts: &[Contact],
    ) {
        let key = record::key_of(&ctx.options.network, name);
        let written = records::write(ctx, &key, record::value_of(name, contacts), None, true);
        self.counts.published += u64::from(written);
    }

    /// Stores the record of another node, if it is valid.
    pub(super) fn on_record_offered(&mut self, ctx: &mut RuntimeCtx, request: InboundRequest) {
        let InboundRequest::PutRecord {
            source,
            record: Some(offered),
            ..
        } = request
        else {
            return;
        };
        let network = &ctx.options.network;
        let is_ours = record::read(network, offered.key.as_ref(), &offered.value).is_some();
        let kept = if is_ours {
            let (key, expires) = (offered.key, offered.expires);
            records::write(ctx, key.as_ref(), offered.value, expires, false)
        } else {
            endpoints::on_record_offered(ctx, source, &offered)
        };
        let counts = &mut self.counts;
        counts.stored += u64::from(kept);
        counts.refused += u64::from(!kept);
    }

    /// Handles one step of a lookup, and returns a record that it has not found before.
    pub(super) fn on_lookup_step(
        &mut self,
        ctx: &mut RuntimeCtx,
        query: QueryId,
        result: QueryResult,
        last: bool,
    ) -> Option<(DirectoryName, Vec<Contact>)> {
        let lookups = &mut self.lookups;
        let at = lookups.iter().position(|it| it.query == query)?;
        if last {
            lookups.remove(at);
        }
        let QueryResult::GetRecord(Ok(GetRecordOk::FoundRecord(PeerRecord { record, peer }))) =
            result
        else {
            return None;
        };
        let network = &ctx.options.network;
        let read = record::read(network, record.key.as_ref(), &record.value);
        let (Some((name, contacts)), false) = (read, last) else {
            return None;
        };
        let lookup = &mut lookups[at];
        if name != lookup.name || lookup.found.contains(&contacts) {
            return None;
        }
        lookup.found.push(contacts.clone());
        if lookup.found.len() >= RECORDS_MAX
            && let Some(kad) = ctx.swarm.behaviour_mut().reach.kad.as_mut()
            && let Some(mut query) = kad.query_mut(&query)
        {
            query.finish();
        }
        self.counts.found += u64::from(peer.is_some());
        Some((name, contacts))
    }

    pub(super) fn has_lookup(&self, query: QueryId) -> bool {
        self.lookups.iter().any(|it| it.query == query)
    }

    pub(super) fn directory_counts(&self) -> DirectoryCounts {
        self.counts
    }
}
