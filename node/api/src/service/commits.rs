//! Keeps the order of one connection's writes to a store.
//!
//! One call is under way at a time. The writes that arrive meanwhile share the next.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use opus_ipc::{
    message::{
        Code, Fault,
        state::{CALL_KEYS_MAX, StateCommit, StateCommitted},
    },
    serve::{Conn, Reply},
};
use opus_transport::task::{lock, spawn};

use super::{ctx::ServiceCtx, state::CallingProgram};

/// The connection and the application.
type QueueId = (u64, String);
type Queue = VecDeque<(StateCommit, Reply<StateCommitted>)>;

/// A queue exists while its task runs. Bounded by the open calls of each connection.
#[derive(Debug, Default)]
pub(super) struct CommitQueues(Mutex<BTreeMap<QueueId, Queue>>);

impl CommitQueues {
    pub(super) fn enqueue(
        self: &Arc<Self>,
        ctx: &Arc<ServiceCtx>,
        conn: &Arc<Conn>,
        params: StateCommit,
        reply: Reply<StateCommitted>,
    ) {
        let id = (conn.id, params.app.clone());
        let mut queues = lock(&self.0);
        if let Some(queue) = queues.get_mut(&id) {
            return queue.push_back((params, reply));
        }
        queues.insert(id.clone(), Queue::from([(params, reply)]));

        let (this, ctx, conn) = (Arc::clone(self), Arc::clone(ctx), Arc::clone(conn));
        spawn(async move {
            let program = CallingProgram {
                ctx: &ctx,
                conn: &conn,
            };
            while let Some(commits) = this.next(&id) {
                this.end(&id, program.commit_in_order(commits).await);
            }
        });
    }

    /// The first writes with one permit. Removes an empty queue.
    fn next(&self, id: &QueueId) -> Option<Vec<StateCommit>> {
        let mut queues = lock(&self.0);
        let queue = queues.get(id)?;
        let Some((first, _)) = queue.front() else {
            queues.remove(id);
            return None;
        };

        let commits = queue.iter().map(|(params, _)| params).take(CALL_KEYS_MAX);
        Some(
            commits
                .take_while(|params| params.permit == first.permit)
                .cloned()
                .collect(),
        )
    }

    fn end(&self, id: &QueueId, results: Vec<Result<StateCommitted, Fault>>) {
        let mut queues = lock(&self.0);
        let Some(queue) = queues.get_mut(id) else {
            return;
        };

        let is_stalled = |fault: &Fault| matches!(fault.code, Code::Deadline | Code::Unavailable);
        let has_stalled = results.iter().any(|it| it.as_ref().is_err_and(is_stalled));
        for (result, (_, reply)) in results
            .into_iter()
            .zip(std::iter::from_fn(|| queue.pop_front()))
        {
            reply.end(result);
        }

        // A write without an outcome could still overtake them.
        for (_, reply) in queue.drain(..if has_stalled { queue.len() } else { 0 }) {
            let message = "no majority has answered an earlier write, so this one was not sent";
            reply.end(Err(Fault::new(Code::Unavailable, message)));
        }
    }
}
