//! The calls of all instances to their application's store, over one connection to the node.
//!
//! No call is repeated here. The node retries by itself, and a repeated write could count twice.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use opus_ipc::{
    client::{CallError, Client},
    message::{
        Code, Fault,
        state::{
            CALL_BYTES_MAX, StateCommit, StateCommitted, StateGet, StateKeys, StateList, StateOp,
            StateSecrets, StateShow, StateValues, VALUE_BYTES_MAX,
        },
    },
};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout},
};

/// Maximum bytes that the calls in progress send or may receive. Further calls wait. The node
/// closes the connection of a process for which it holds 8 MiB.
const BYTES_IN_FLIGHT_MAX: usize = 6 << 20;

/// Maximum wait for a call's turn, and again for its reply. The node gives up after 5 s.
const WAIT_MAX: Duration = Duration::from_secs(8);

/// Age of a request up to which its calls restart the time that it has for its response.
const RENEWAL_AGE_MAX: Duration = Duration::from_secs(20);

/// The way to the store. Its clones share the limit on bytes.
#[derive(Clone)]
pub(super) struct StoreCalls {
    client: Option<Client>,
    app: Arc<str>,
    bytes: Arc<Semaphore>,
    request: Option<RequestClock>,
}

#[derive(Clone)]
struct RequestClock {
    start: Instant,
    progress: watch::Sender<Duration>,
}

impl StoreCalls {
    pub(super) fn new(client: Option<Client>, app: &str) -> Self {
        Self {
            client,
            app: app.into(),
            bytes: Arc::new(Semaphore::new(BYTES_IN_FLIGHT_MAX)),
            request: None,
        }
    }

    /// Reports each call to `progress`, so that a guest gets the store's error, not a timeout.
    pub(super) fn for_request(&self, progress: watch::Sender<Duration>) -> Self {
        let start = Instant::now();
        Self {
            request: Some(RequestClock { start, progress }),
            ..self.clone()
        }
    }

    pub(super) async fn get(&self, bucket: &str, keys: Vec<String>) -> Result<StateValues, Fault> {
        let bytes = (keys.len() * VALUE_BYTES_MAX).min(CALL_BYTES_MAX);
        let mut params = StateGet::new(&self.app, keys);
        params.bucket = Some(bucket.to_owned());

        let call = self.client()?.state_get(&params);
        self.run(bytes, Code::Unavailable, call).await
    }

    pub(super) async fn list(
        &self,
        bucket: &str,
        after: Option<String>,
        cursor: Option<Bytes>,
    ) -> Result<StateKeys, Fault> {
        let mut params = StateList::new(&self.app);
        params.bucket = Some(bucket.to_owned());
        (params.after, params.cursor) = (after, cursor);

        let call = self.client()?.state_list(&params);
        self.run(CALL_BYTES_MAX, Code::Unavailable, call).await
    }

    /// The caller has checked the limits of `ops`.
    pub(super) async fn commit(
        &self,
        bucket: &str,
        conditions: Vec<(String, u64)>,
        ops: Vec<StateOp>,
    ) -> Result<StateCommitted, Fault> {
        let bytes = ops.iter().map(|op| {
            if let StateOp::Set { value, .. } = op {
                value.len()
            } else {
                0
            }
        });
        let bytes = bytes.sum();
        let mut params = StateCommit::new(&self.app, ops);
        params.bucket = Some(bucket.to_owned());
        params.conditions = conditions;

        let call = self.client()?.state_commit(&params);
        self.run(bytes, Code::Deadline, call).await
    }

    /// Does not wait behind the guests' calls, since a host answers even without a majority.
    pub(super) async fn secrets(&self) -> Result<StateSecrets, Fault> {
        let params = StateShow::new(&self.app);
        reply(Code::Unavailable, self.client()?.state_secrets(&params)).await
    }

    fn client(&self) -> Result<&Client, Fault> {
        let absent = || Fault::new(Code::NotFound, "this node keeps no stores");
        self.client.as_ref().ok_or_else(absent)
    }

    async fn run<T>(
        &self,
        bytes: usize,
        unanswered: Code,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, Fault> {
        let bytes = u32::try_from(bytes).expect("a call has at most 512 KiB");

        self.renew();
        let turn = timeout(WAIT_MAX, self.bytes.acquire_many(bytes)).await;
        self.renew();
        let Ok(_turn) = turn else {
            let msg = format!("the store has not answered earlier calls for {WAIT_MAX:?}");
            return Err(Fault::new(Code::Unavailable, msg));
        };

        let result = reply(unanswered, call).await;
        self.renew();
        result
    }

    fn renew(&self) {
        if let Some(request) = &self.request
            && request.start.elapsed() < RENEWAL_AGE_MAX
        {
            request.progress.send_modify(|_| ());
        }
    }
}

impl Default for StoreCalls {
    fn default() -> Self {
        Self::new(None, "")
    }
}

/// Waits for `call`. `unanswered` is the code for one that the node may have executed.
async fn reply<T>(
    unanswered: Code,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, Fault> {
    let Ok(result) = timeout(WAIT_MAX, call).await else {
        let msg = format!("the node has not answered for {WAIT_MAX:?}");
        return Err(Fault::new(unanswered, msg));
    };

    result.map_err(|error| match error {
        CallError::Fault(fault) => fault,
        CallError::Connect(_) => Fault::new(Code::Unavailable, error.to_string()),
        CallError::Lost(_) | CallError::Malformed(_) => Fault::new(unanswered, error.to_string()),
    })
}
