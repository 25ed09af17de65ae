//! Rate limit on a component's requests, which take time in the node's loop. Frame transfers and
//! calls to the store are exempt.

use std::sync::{Arc, Mutex, PoisonError};

use opus_core::Bucket;
use opus_ipc::{
    Method,
    message::{Code, Fault},
    serve::{Conn, Notice, Request, Service},
};
use opus_swarm::Clock;

/// Rate and burst of requests.
const REQUESTS_PER_S: u32 = 100;
const REQUESTS_BURST: u32 = 200;

/// Suggested retry delay, milliseconds.
const RETRY_MS: u64 = 100;

/// A component's calls to its store, whose own bounded queue holds them back.
pub(super) const STORE_METHODS: [&str; 4] =
    ["state.get", "state.list", "state.commit", "state.secrets"];

/// Wraps the node's service with the rate limit of one component.
pub(super) struct RateLimited {
    service: Arc<dyn Service>,
    clock: Clock,
    bucket: Mutex<Bucket>,
}

impl RateLimited {
    /// `factor` multiplies the rate and the burst.
    pub(super) fn new(service: Arc<dyn Service>, clock: Clock, factor: u32) -> Self {
        Self {
            service,
            clock,
            bucket: Mutex::new(Bucket::new(
                REQUESTS_PER_S * factor,
                REQUESTS_BURST * factor,
            )),
        }
    }

    fn admits(&self) -> bool {
        let mut bucket = self.bucket.lock().unwrap_or_else(PoisonError::into_inner);
        bucket.take(self.clock.now())
    }
}

fn too_many() -> Fault {
    let msg = format!("a component may make at most {REQUESTS_PER_S} requests per second");
    Fault::new(Code::Busy, msg).retry_ms(RETRY_MS)
}

impl Service for RateLimited {
    fn call(&self, conn: &Arc<Conn>, request: Request) {
        let exempt = [Method::FramesSend, Method::FramesRecv, Method::FramesFlush];
        let method = request.method();
        if exempt.contains(&method) || STORE_METHODS.contains(&method.name()) || self.admits() {
            return self.service.call(conn, request);
        }
        request.refuse(too_many());
    }

    fn extra_features(&self) -> &'static [&'static str] {
        self.service.extra_features()
    }

    fn closed(&self, conn: &Arc<Conn>) {
        self.service.closed(conn);
    }

    fn notice(&self, notice: Notice) {
        self.service.notice(notice);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use opus_core::NodeId;
    use opus_ipc::{
        client::{self, Client, Local},
        message::{
            AppDetach, Empty, Flushed, FramesFlush,
            state::{StateGet, StateValues},
        },
        serve::{About, Peer, Server},
    };

    use super::*;

    /// A service that accepts the test's requests.
    struct AcceptAll;

    impl Service for AcceptAll {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the test asks for these only"
        )]
        fn call(&self, _: &Arc<Conn>, request: Request) {
            match request {
                Request::AppDetach(_, reply) => reply.ok(&Empty {}),
                Request::FramesFlush(_, reply) => reply.ok(&Flushed::default()),
                Request::StateGet(_, reply) => reply.ok(&StateValues::default()),
                other => other.refuse(Fault::new(Code::Unsupported, "not asked for")),
            }
        }
    }

    /// Sends `requests` requests, and returns how many succeed.
    async fn answered(client: &Client, requests: usize) -> usize {
        let mut answered = 0;
        for _ in 0..requests {
            let answer = client.call(&AppDetach { att: 1 }).await;
            answered += usize::from(answer.is_ok());
        }
        answered
    }

    #[tokio::test(start_paused = true)]
    async fn limits_requests_but_not_frames_or_the_store() {
        let about = About {
            node: "12D3KooW".to_owned(),
            id: NodeId([1; 32]),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            network: "main".to_owned(),
        };
        let rate_limit = RateLimited::new(Arc::new(AcceptAll), Clock::new(), 1);
        let server = Server::new(Arc::new(rate_limit), about);
        let dial = Box::new(Local::new(server, Peer::component("ticker")));
        let client = Client::with(dial, client::Config::new("test"))
            .await
            .unwrap();
        assert_eq!(answered(&client, 250).await, 200);
        for _ in 0..250 {
            let flush = FramesFlush { att: 1, flow: None };
            client.call(&flush).await.unwrap();
            let read = StateGet::new("ticker", Vec::new());
            client.state_get(&read).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(answered(&client, 250).await, 100);
    }
}
