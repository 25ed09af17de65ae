//! Reads a range for a local program: one round to the majority, and then page by page.
//!
//! The node asks a distant host for further pages while the program takes the first.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{Mutex, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use opus_core::NodeId;
use opus_ipc::message::{
    Code, Fault,
    state::{StateKeys, StateList, StatePage},
};
use tokio::time::Instant;

use super::{Caller, PATIENCE};
use crate::{
    environment::{StoreLane, lock},
    key::EntryKey,
    ranges::{PAGES_AHEAD_MAX, PAUSE_MAX},
    storage::{export_page, key_of, unpack},
    transport::request,
    wire::{
        self, Age, Answer, Ask, Range, RangeCursor, RangePage, Reply, StoreCall, unavailable,
        unexpected,
    },
};

/// Ranges that are read ahead. Overflow: a further one takes a round trip for each page.
const RANGES_AHEAD_MAX: usize = 16;
/// Further pages are asked for only while those on their way take less than this. So they delay
/// the node's other calls little.
const WAIT_AHEAD_MAX: Duration = Duration::from_millis(500);

/// The pages that are on their way, by the cursor of the first.
#[derive(Default)]
pub(super) struct PagesAhead(Mutex<BTreeMap<RangeCursor, VecDeque<AskedPage>>>);

type AskedPage = (Instant, BoxFuture<'static, Reply>);

impl Caller<'_> {
    pub async fn list(mut self, params: StateList) -> Result<StateKeys, Fault> {
        let key = |name| EntryKey::in_bucket(params.bucket.as_deref(), name);
        let is_whole = params.cursor.is_some();

        let page = if let Some(cursor) = params.cursor.filter(|cursor| !cursor.is_empty()) {
            let cursor = wire::decode(&cursor)?;
            self.later_page(RangeCursor {
                is_export: false,
                ..cursor
            })
            .await?
        } else {
            let range = Range::Keys {
                prefix: key(params.prefix.unwrap_or_default()),
                after: params.after.map(key),
                has_values: params.values,
                is_whole,
            };
            let age = self.age(params.local);
            self.first_page(range, age, &self.readable_hosts(age)?)
                .await?
        };

        let mut keys = StateKeys::new(Vec::new(), page.next.is_some());
        keys.next = page.next.as_ref().filter(|_| is_whole).map(wire::encode);
        for (row, sealed) in &page.rows {
            keys.keys.push(key_of(row).map_err(unavailable)?.name);
            if params.values {
                keys.values.push(unpack(row, sealed).map_err(unavailable)?);
            }
        }
        Ok(keys)
    }

    /// The page after `cursor`. `from`: the only host to ask, which then needs no majority.
    pub async fn export(
        mut self,
        from: Option<NodeId>,
        cursor: Option<Bytes>,
    ) -> Result<StatePage, Fault> {
        let found = if let Some(cursor) = cursor {
            self.later_page(wire::decode(&cursor)?).await?
        } else {
            let hosts = from.map_or_else(|| self.hosts(), |host| vec![host]);
            // The only host is its own majority, even with a damaged file.
            let age = if hosts.len() == 1 {
                Age::Local
            } else {
                Age::Within(Some(0))
            };

            // A host is busy while it verifies the file to export.
            let given_up_at = Instant::now() + PAUSE_MAX;
            loop {
                match self.first_page(Range::Export, age, &hosts).await {
                    Err(fault) if fault.code == Code::Busy && Instant::now() < given_up_at => {
                        self.deadline = Instant::now() + PATIENCE;
                    }
                    result => break result?,
                }
            }
        };

        let mut page = export_page(&found.rows);
        (page.generation, page.rev) = (found.generation, found.rev);
        (page.bytes_max, page.partial) = (found.bytes_max, found.is_partial);
        page.next = found.next.as_ref().map(wire::encode);
        Ok(page)
    }

    async fn first_page(
        &self,
        range: Range,
        age: Age,
        hosts: &[NodeId],
    ) -> Result<RangePage, Fault> {
        let after = self.shared.written.load(Ordering::Relaxed);
        let call = StoreCall::Range { range, age, after };
        call.check()?;

        let _place = self.shared.queue.enter(0)?;
        let Answer::Page(page) = self.call(&call, hosts).await? else {
            return Err(unexpected());
        };
        Ok(page)
    }

    async fn later_page(&mut self, cursor: RangeCursor) -> Result<RangePage, Fault> {
        let known = lock(&self.shared.ahead.0).remove(&cursor);
        let mut asked = known.unwrap_or_default();
        if cursor.host != self.stores.env.me() {
            // Each page that comes in time allows two more.
            let is_quick = asked
                .front()
                .is_none_or(|(at, _)| at.elapsed() < WAIT_AHEAD_MAX);
            for _ in 0..if is_quick { 2 } else { 0 } {
                if asked.len() as u64 <= PAGES_AHEAD_MAX {
                    let number = cursor.number.saturating_add(asked.len() as u64);
                    asked.push_back((Instant::now(), self.ask_page(cursor, number)));
                }
            }
        }

        let reply = match asked.pop_front() {
            Some((_, reply)) => reply.await.ok(),
            None => None,
        };
        let Some(Answer::Page(page)) = reply else {
            self.deadline = Instant::now() + PAUSE_MAX;
            let call = StoreCall::Page {
                cursor,
                number: cursor.number,
            };
            let Answer::Page(page) = self.call(&call, &[cursor.host]).await? else {
                return Err(unexpected());
            };
            return Ok(page);
        };

        let mut ahead = lock(&self.shared.ahead.0);
        match page.next {
            Some(next) if ahead.len() < RANGES_AHEAD_MAX && !asked.is_empty() => {
                ahead.insert(next, asked);
            }
            Some(_) => {}
            None => {
                let end = RangeCursor {
                    number: RangeCursor::END,
                    ..cursor
                };
                tokio::spawn(self.ask_page(end, end.number));
            }
        }
        Ok(page)
    }

    fn ask_page(&self, cursor: RangeCursor, number: u64) -> BoxFuture<'static, Reply> {
        let ask = Ask::Call(self.permit.clone(), StoreCall::Page { cursor, number });
        request(
            &*self.stores.env,
            self.store,
            cursor.host,
            StoreLane::Calls,
            &ask,
        )
    }
}

impl PagesAhead {
    pub(super) fn expire(&self) {
        let is_recent = |(at, _): &AskedPage| at.elapsed() < PAUSE_MAX;
        lock(&self.0).retain(|_, asked| asked.back().is_some_and(is_recent));
    }
}

impl fmt::Debug for PagesAhead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(lock(&self.0).keys()).finish()
    }
}
