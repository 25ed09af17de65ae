//! When a leader sends its next append to one member.
//!
//! Each message costs both ends far more than an entry does, and each append a sync. So entries
//! gather while an earlier append is unanswered, and news of a commit waits for the next entries.
//! Neither waits for longer than [`GATHER_TIME`] after the last entries.

use std::{pin::pin, time::Duration};

use futures::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{self, Fuse, FuturesOrdered},
};
use openraft::raft::AppendEntriesRequest;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::PIPELINE_DEPTH;
use crate::raft::Types;

const GATHER_TIME: Duration = Duration::from_millis(5);

type Append = AppendEntriesRequest<Types>;

struct Appends<S, F, T> {
    /// openraft builds a request when it is asked for one, with all entries up to then.
    input: Fuse<S>,
    send: F,
    replies: FuturesOrdered<BoxFuture<'static, T>>,
    /// A request without entries. Any later one includes it.
    held: Option<Append>,
    due_at: Instant,
    /// The last commit that was sent, and the highest one for which a member waits.
    committed: u64,
    awaited: watch::Receiver<u64>,
}

/// Passes the requests of `input` to `send`, and returns the replies in their order.
pub(super) fn gathered<T>(
    input: impl Stream<Item = Append> + Unpin,
    awaited: watch::Receiver<u64>,
    send: impl FnMut(Append) -> BoxFuture<'static, T>,
) -> impl Stream<Item = T> {
    let appends = Appends {
        input: input.fuse(),
        send,
        replies: FuturesOrdered::new(),
        held: None,
        due_at: Instant::now(),
        committed: 0,
        awaited,
    };
    stream::unfold(appends, |mut appends| async {
        Some((appends.next_reply().await?, appends))
    })
}

impl<S, F, T> Appends<S, F, T>
where
    S: Stream<Item = Append> + Unpin,
    F: FnMut(Append) -> BoxFuture<'static, T>,
{
    async fn next_reply(&mut self) -> Option<T> {
        loop {
            let is_due = Instant::now() >= self.due_at || *self.awaited.borrow() > self.committed;
            let is_idle = self.replies.is_empty();
            let has_room = self.replies.len() < PIPELINE_DEPTH;
            if let Some(held) = self.held.take_if(|_| is_due && has_room) {
                self.send(held);
                continue;
            }

            let (due_at, committed, awaited) = (self.due_at, self.committed, &mut self.awaited);
            let due = async {
                let awaited = pin!(awaited.wait_for(|&index| index > committed));
                futures::future::select(awaited, pin!(sleep_until(due_at))).await;
            };
            tokio::select! {
                biased;
                Some(reply) = self.replies.next() => return Some(reply),
                Some(append) = self.input.next(), if is_idle || is_due && has_room => {
                    if append.entries.is_empty() {
                        self.held = Some(append);
                    } else {
                        self.send(append);
                    }
                }
                () = due, if !is_due && (!is_idle || self.held.is_some()) => {}
                else => return None,
            }
        }
    }

    fn send(&mut self, append: Append) {
        self.held = None;
        if !append.entries.is_empty() {
            self.due_at = Instant::now() + GATHER_TIME;
        }
        self.committed = append.leader_commit.map_or(0, |last| last.index);
        self.replies.push_back((self.send)(append));
    }
}
