//! The feature `state`: the spellings of a call, its limits, and that no commit is repeated.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use opus_ipc::{
    Body, Code, Fault,
    client::{Client, Config, Dial, Dialling, Local, retry},
    json::to_raw,
    message::{
        FromClient,
        state::{StateCommit, StateCommitted, StateGet, StateOp, StateSetSecret},
    },
    serve::{Conn, Peer, Request, Server, Service},
};
use serde_json::{Value, json};
use tokio::io::duplex;

use crate::desk::{Bare, Pipe, about, connect};

const PATIENCE: Duration = Duration::from_secs(60);

/// Records commits, and answers each with `fault` if there is one.
#[derive(Debug, Default)]
struct Recorder {
    commits: Mutex<Vec<StateCommit>>,
    fault: Option<Fault>,
}

impl Service for Recorder {
    fn call(&self, _: &Arc<Conn>, request: Request) {
        let Request::StateCommit(commit, reply) = request else {
            return request.refuse(Fault::new(Code::Unsupported, "only commits"));
        };

        self.commits.lock().unwrap().push(commit);
        reply.end(
            self.fault
                .clone()
                .map_or(Ok(StateCommitted::default()), Err),
        );
    }
}

fn recording(fault: Option<Fault>) -> (Arc<Recorder>, Server) {
    let recorder = Arc::new(Recorder {
        fault,
        ..Recorder::default()
    });
    let server = Server::new(Arc::clone(&recorder) as Arc<dyn Service>, about());
    (recorder, server)
}

fn read<T: Body>(params: &Value) -> Result<T, String> {
    let body = to_raw(params).and_then(|raw| raw.get());
    body.map_err(|error| error.to_string())
}

fn read_op(op: &Value) -> Result<StateOp, String> {
    let mut commit: StateCommit = read(&json!({"app": "api", "ops": [op]}))?;
    Ok(commit.ops.remove(0))
}

fn set(value: impl Into<Bytes>) -> StateOp {
    let (key, value) = ("k".to_owned(), value.into());
    StateOp::Set { key, value }
}

fn add(value: i64) -> StateOp {
    let key = "k".to_owned();
    StateOp::Add { key, value }
}

#[test]
fn every_spelling_gives_the_same_operation() {
    let sets = json!([
        {"op": "set", "key": "k", "value": {"hex": "76"}},
        {"op": "set", "key": "k", "value": "v", "unknown": 1},
        ["set", "k", "v"],
        {"set": ["k", "v"]},
        {"set": {"key": "k", "value": "v"}},
        {"set": "k", "value": "v"},
        {"key": "k", "set": "v"},
    ]);
    let deletes = json!([
        {"op": "delete", "key": "k"},
        {"op": "delete", "key": "k", "value": null},
        ["delete", "k"],
        {"delete": "k"},
        {"delete": ["k"]},
        {"delete": {"key": "k"}},
        {"key": "k", "delete": true},
    ]);
    let adds = json!([
        {"op": "add", "key": "k", "value": i64::MIN},
        {"op": "add", "key": "k", "delta": i64::MIN},
        ["add", "k", i64::MIN],
        {"add": ["k", i64::MIN]},
        {"add": {"key": "k", "by": i64::MIN}},
        {"add": "k", "amount": i64::MIN},
        {"key": "k", "add": i64::MIN},
    ]);
    let delete = StateOp::Delete { key: "k".into() };

    for (spellings, op) in [(sets, set("v")), (deletes, delete), (adds, add(i64::MIN))] {
        for spelling in spellings.as_array().unwrap() {
            assert_eq!(read_op(spelling), Ok(op.clone()), "{spelling}");
        }
    }
}

#[test]
fn unclear_operations_are_refused_with_the_cause() {
    let shapes = json!([
        "set",
        [],
        {},
        ["put", "k", "v"],
        ["set", "k"],
        ["set", "k", "v", "w"],
        ["delete", "k", "other"],
        {"delete": ["k", "other"]},
        {"op": "add", "key": "k"},
        {"op": "add", "key": "k", "value": 1, "delta": 2},
        {"op": "set", "key": "k", "delta": "v"},
        {"set": ["k", "v"], "delete": "other"},
        {"key": "k", "delete": false},
    ]);
    let shapes = shapes.as_array().unwrap().iter().cloned();
    let types = [
        (json!(["set", 1, "v"]), "a key is text"),
        (json!(["set", "k", 1]), "bytes or text"),
        (json!(["add", "k", "1"]), "64 bits"),
        (json!(["add", "k", 1.5]), "64 bits"),
        (json!(["add", "k", u64::MAX]), "64 bits"),
    ];

    for (op, cause) in shapes.map(|op| (op, "an operation is")).chain(types) {
        let error = read_op(&op).unwrap_err();
        assert!(error.contains(cause), "{op}: {error}");
    }
}

#[test]
fn permits_and_secrets_may_be_text() {
    let params = json!({"app": "api", "permit": "p", "name": "token", "value": "v"});
    let secret = StateSetSecret::new("api", "p".into(), "token".into(), Some("v".into()));
    assert_eq!(read(&params), Ok(secret));

    let params = json!({"app": "api", "permit": null, "keys": []});
    assert_eq!(read(&params), Ok(StateGet::new("api", Vec::new())));
}

#[tokio::test(start_paused = true)]
async fn oversize_calls_fail_and_keep_the_connection() {
    let (recorder, server) = recording(None);
    // This client cannot reconnect.
    let (ours, theirs) = duplex(64 << 10);
    tokio::spawn(async move { server.serve(theirs, Peer::app()).await });
    let client = Client::over(ours, "test").await.unwrap();

    let keys = StateGet::new("api", vec![String::new(); 70_000]);
    let mut errors = vec![client.state_get(&keys).await.unwrap_err()];
    let mut conditions = StateCommit::new("api", Vec::new());
    conditions.conditions = vec![(String::new(), 0); 30_000];
    let many = StateCommit::new("api", vec![add(1); 20_000]);
    let long = StateCommit::new("api", vec![set(vec![0; 2 << 20])]);
    for commit in [conditions, many, long] {
        errors.push(client.state_commit(&commit).await.unwrap_err());
    }
    for error in errors {
        assert_eq!(error.fault().map(|fault| fault.code), Some(Code::TooLarge));
    }

    let largest = StateCommit::new("api", vec![add(1); 128]);
    client.state_commit(&largest).await.unwrap();
    assert_eq!(*recorder.commits.lock().unwrap(), [largest]);
}

#[tokio::test(start_paused = true)]
async fn retry_does_not_repeat_a_commit_after_deadline() {
    let (recorder, server) = recording(Some(Fault::new(Code::Deadline, "no majority")));
    let client = connect(&server, Peer::app()).await;
    let commit = StateCommit::new("api", vec![add(1)]);

    let result = retry(PATIENCE, || client.state_commit(&commit)).await;

    assert_eq!(result.unwrap_err().fault().unwrap().code, Code::Deadline);
    assert_eq!(recorder.commits.lock().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn retry_does_not_repeat_a_commit_whose_connection_was_lost() {
    let (recorder, server) = recording(None);
    let (ours, theirs) = duplex(64 << 10);
    let crashing = tokio::spawn(async move {
        let mut node = Bare::around(theirs);
        node.frame_of_client().await;
        node.welcome().await;
        node.frame_of_client().await
    });
    let dial = Restarting {
        first: Pipe::new(ours),
        later: Local::new(server, Peer::app()),
    };
    let client = Client::with(Box::new(dial), Config::new("test"))
        .await
        .unwrap();
    let commit = StateCommit::new("api", vec![add(1)]);

    let result = retry(PATIENCE, || client.state_commit(&commit)).await;

    assert!(matches!(crashing.await.unwrap(), FromClient::Req { .. }));
    assert_eq!(result.unwrap_err().fault().unwrap().code, Code::Deadline);
    assert_eq!(recorder.commits.lock().unwrap().len(), 0);
    client.state_commit(&commit).await.unwrap();
}

/// Dials `first` once, and then `later`.
#[derive(Debug)]
struct Restarting {
    first: Pipe,
    later: Local,
}

impl Dial for Restarting {
    fn dial(&self) -> Dialling<'_> {
        Box::pin(async {
            match self.first.dial().await {
                Ok(io) => Ok(io),
                Err(_) => self.later.dial().await,
            }
        })
    }

    fn name(&self) -> String {
        "restarting".to_owned()
    }
}
