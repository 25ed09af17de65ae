//! Long and direct messages, names and replicas, between the real client and the real dispatcher.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt;
use opus_core::NodeId;
use opus_ipc::{
    client::{Attachment, CallError, Client, Config, Dial, Dialling, Local, SendOptions, Sender},
    message::*,
    seal::SharedKey,
    serve::{Conn, Peer, Request, Server, Service},
    wire::MESSAGE_MAX,
};
use serde_json::json;
use tokio::{
    io::duplex,
    time::{Instant, sleep, timeout},
};

use crate::desk::{Bare, about, connect, server};

/// A node with one group. A program's id is the first letter of its name.
#[derive(Debug, Default)]
struct Group {
    attaches: Mutex<Vec<AttachParams>>,
    /// All frames with their recipients. `frames.recv` replays them and ends.
    frames: Mutex<Vec<(Option<NodeId>, Frame)>>,
    /// The last sequence number of each sender and recipient.
    sequences: Mutex<BTreeMap<(u64, Option<NodeId>), u64>>,
    readiness: Mutex<Vec<bool>>,
    /// Until then, it admits no sender.
    busy_until: Mutex<Option<Instant>>,
}

fn id(att: u64) -> NodeId {
    NodeId([u8::try_from(att).unwrap(); 32])
}

impl Group {
    /// Accepts at most four direct frames per call, like a node whose recipient reads slowly.
    fn take(&self, params: FramesSend) -> Sent {
        let mut sequences = self.sequences.lock().unwrap();
        let last = sequences.entry((params.att, params.to)).or_insert(100);
        let seq = *last + 1;
        let room = match (params.seq.is_none_or(|wanted| wanted == seq), params.to) {
            (false, _) => 0,
            (true, Some(_)) => 4,
            (true, None) => usize::MAX,
        };
        let flags = u32::from(params.more) * Frame::MORE
            + u32::from(params.again) * Frame::DUPLICATE
            + u32::from(params.to.is_some()) * Frame::DIRECT;
        for data in params.data.into_iter().take(room) {
            *last += 1;
            let (src, seq) = (id(params.att), *last);
            let frame = Frame {
                src,
                seq,
                flags,
                data,
            };
            self.frames.lock().unwrap().push((params.to, frame));
        }
        Sent {
            seq,
            n: *last + 1 - seq,
            attainable: None,
        }
    }
}

impl Service for Group {
    fn call(&self, _: &Arc<Conn>, request: Request) {
        match request {
            Request::FramesRecv(params, sink) => {
                let frames = self.frames.lock().unwrap().clone();
                tokio::spawn(async move {
                    for (to, frame) in frames {
                        let is_recipient = to.is_none_or(|to| to == id(params.att));
                        if is_recipient && sink.send(&frame).await.is_err() {
                            return;
                        }
                    }
                    sink.finish();
                });
            }
            Request::FramesFlush(_, reply) => reply.ok(&Flushed::default()),
            Request::AppAttach(params, reply) => {
                let att = params.name.as_ref().unwrap().as_bytes()[0].into();
                self.attaches.lock().unwrap().push(params);
                reply.ok(&Attached {
                    att,
                    app: "game.owner".to_owned(),
                    node: "12D3KooWtest".to_owned(),
                    id: id(att),
                    lease: Lease::edge(vec![1]),
                });
            }
            Request::FramesSend(_, reply)
                if Some(Instant::now()) < *self.busy_until.lock().unwrap() =>
            {
                let refuse = |()| reply.err(Fault::new(Code::Busy, "no root"));
                tokio::spawn(sleep(Duration::from_secs(1)).map(refuse));
            }
            Request::FramesSend(params, reply) => reply.ok(&self.take(params)),
            Request::MembershipWatch(_, sink) => sink.finish(),
            Request::AppReport(params, reply) => {
                self.readiness.lock().unwrap().extend(params.ready);
                reply.ok(&Reported::new(3));
            }
            Request::NameSet(NameSet { name, app }, reply) => reply.ok(&NameLine {
                name,
                app,
                retired: false,
            }),
            Request::RouteResolve(params, reply) => {
                let at = params.client.iter().map(ToString::to_string).collect();
                let mut replica = ListedReplica::new("a".to_owned(), at);
                replica
                    .url
                    .clone_from(&self.attaches.lock().unwrap()[0].url);
                let replica = ResolvedReplica::new(replica, 1.0, String::new());
                reply.ok(&Resolved::new(vec![replica], 1));
            }
            Request::RouteList(params, reply) => {
                let node = params.after.unwrap_or_default() + "a";
                let next = (node.len() < 3).then(|| node.clone());
                reply.ok(&ReplicaPage::new(
                    vec![ListedReplica::new(node, vec![])],
                    next,
                ));
            }
            other => other.refuse(Fault::new(Code::NotFound, "not in this group")),
        }
    }
}

fn group() -> (Arc<Group>, Server) {
    let group = Arc::new(Group::default());
    let server = Server::new(Arc::clone(&group) as Arc<dyn Service>, about());
    (group, server)
}

fn player(name: &str) -> AttachParams {
    let mut params = AttachParams::new("game", As::Peer);
    params.name = Some(name.to_owned());
    params
}

async fn join_sealed(server: &Server, name: &str) -> Attachment {
    let client = connect(server, Peer::app()).await;
    let attachment = client.attach_with(player(name)).await.unwrap();
    attachment.sealed(Arc::new(SharedKey::new(&[7; 32])))
}

async fn received(attachment: &Attachment) -> Vec<Bytes> {
    let (mut messages, mut all) = (attachment.messages(Some(0), 64), Vec::new());
    while let Some(message) = messages.next().await {
        all.push(message.unwrap().data);
    }
    all
}

fn pattern(bytes: usize) -> Bytes {
    (0..=250).cycle().take(bytes).collect()
}

fn code<T: std::fmt::Debug>(result: Result<T, CallError>) -> Code {
    result.unwrap_err().fault().unwrap().code
}

#[tokio::test(start_paused = true)]
async fn long_message_arrives_whole_up_to_the_limit() {
    let (_, server) = group();
    let client = connect(&server, Peer::app()).await;
    let ann = client.attach_with(player("ann")).await.unwrap();
    let mut again = SendOptions::default();
    again.again = true;
    let sent = ann.send_message(pattern(MESSAGE_MAX), again).await.unwrap();
    assert_eq!((sent.seq, sent.n), (101, 16));
    let over = ann.send_message(pattern(MESSAGE_MAX + 1), again).await;
    assert_eq!(code(over), Code::TooLarge);
    let mut messages = ann.messages(None, 64);
    let message = messages.next().await.unwrap().unwrap();
    assert_eq!((message.seq, message.flags), (101, Frame::DUPLICATE));
    assert!(message.data == pattern(MESSAGE_MAX));
    assert!(messages.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn seals_long_and_direct_messages_of_many_senders() {
    let (_, server) = group();
    let ann = join_sealed(&server, "ann").await;
    let (bob, cy) = (
        join_sealed(&server, "bob").await,
        join_sealed(&server, "cy").await,
    );
    let (all, to_cy) = (SendOptions::default(), SendOptions::to(cy.attached().id));
    let sent = [
        (&ann, pattern(200_000), all),
        (&bob, pattern(1), all),
        (&ann, pattern(400_000), to_cy),
        (&bob, pattern(2), to_cy),
        (&ann, pattern(3), all),
    ];
    for (sender, data, options) in &sent {
        sender.send_message(data.clone(), *options).await.unwrap();
    }
    assert_eq!(received(&cy).await, sent.each_ref().map(|it| it.1.clone()));
    assert_eq!(received(&bob).await, [200_000, 1, 3].map(pattern));
    assert_eq!((bob.refused(), cy.refused()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn seal_rejects_redirected_truncated_and_replayed_messages() {
    type Alteration = fn(&mut Vec<(Option<NodeId>, Frame)>);
    // Frames 0 to 2 are a long message, 3 is from another sender, and 4 is for that sender.
    let cases: [(Alteration, &[usize]); 5] = [
        (|frames| frames[4].0 = Some(id(b'c'.into())), &[150_000, 1]),
        (|frames| frames[0].1.flags = 0, &[1]),
        (|frames| drop(frames.drain(..2)), &[1]),
        (|frames| drop(frames.remove(1)), &[1]),
        (|frames| frames.extend_from_within(..3), &[150_000, 1]),
    ];
    for (case, (alter, lengths)) in cases.into_iter().enumerate() {
        let (group, server) = group();
        let (ann, bob) = (
            join_sealed(&server, "ann").await,
            join_sealed(&server, "bob").await,
        );
        let (all, to_bob) = (SendOptions::default(), SendOptions::to(bob.attached().id));
        ann.send_message(pattern(150_000), all).await.unwrap();
        bob.send_message(pattern(1), all).await.unwrap();
        ann.send_message(pattern(2), to_bob).await.unwrap();
        alter(&mut group.frames.lock().unwrap());
        let messages = received(&join_sealed(&server, "cy").await).await;
        let seen: Vec<_> = messages.iter().map(Bytes::len).collect();
        assert_eq!(seen, lengths, "case {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn reattaches_by_full_name_and_resumes_each_sender() {
    let (group, server) = group();
    let client = connect(&server, Peer::app()).await;
    let mut params = player("ann");
    (params.last, params.permit) = (Some(5), Some(vec![1, 2]));
    let ann = client.attach_with(params.clone()).await.unwrap();
    let bob = client.attach_with(player("bob")).await.unwrap();
    let mut more = SendOptions::default();
    more.more = true;
    ann.send(vec![pattern(1); 3], false).await.unwrap();
    bob.send(vec![pattern(2)], false).await.unwrap();
    bob.send_frames(vec![pattern(3); 2], more).await.unwrap();
    assert_eq!(ann.set_ready(false).await.unwrap().clients, Some(3));
    assert_eq!(received(&ann).await.len(), 4);

    sleep(Duration::from_secs(3)).await;
    server.close();
    client.lost().await;
    bob.send(vec![pattern(4)], false).await.unwrap();
    let frame = ann.frames(Some(0), 64).next().await.unwrap().unwrap();
    assert_eq!(frame.data, pattern(4), "the repeated frames are dropped");
    let resume = |att: u8, seq| Resume {
        src: id(att.into()),
        seq,
    };
    params.app = "game.owner".to_owned();
    (params.last, params.since_ms) = (None, Some(3_000));
    params.positions = vec![resume(b'b', 101), resume(b'a', 103)];
    let mut sent = group.attaches.lock().unwrap().pop().unwrap();
    assert!(sent.sent_unix_ms.take().is_some());
    assert_eq!(sent, params);
    assert_eq!(*group.readiness.lock().unwrap(), [false, false]);
}

/// A node that takes 2 s to accept a connection.
#[derive(Debug)]
struct Starting(Local);

impl Dial for Starting {
    fn dial(&self) -> Dialling<'_> {
        Box::pin(sleep(Duration::from_secs(2)).then(|()| self.0.dial()))
    }

    fn name(&self) -> String {
        self.0.name()
    }
}

#[tokio::test(start_paused = true)]
async fn time_of_absence_includes_the_wait_for_the_node() {
    let (group, server) = group();
    let dial = Box::new(Starting(Local::new(server.clone(), Peer::app())));
    let client = Client::with(dial, Config::new("test")).await.unwrap();
    server.close();
    client.lost().await;
    let mut params = player("ann");
    params.since_ms = Some(500);
    client.attach_with(params).await.unwrap();
    assert_eq!(group.attaches.lock().unwrap()[0].since_ms, Some(2_500));
}

#[tokio::test(start_paused = true)]
async fn sender_waits_for_a_busy_group_as_long_as_its_patience() {
    for (busy_s, is_sent) in [(8, true), (12, false)] {
        let (group, server) = group();
        *group.busy_until.lock().unwrap() = Some(Instant::now() + Duration::from_secs(busy_s));
        let client = connect(&server, Peer::app()).await;
        client.set_patience(Duration::from_secs(10));
        let mut sender = Sender::attach(client, player("ann"), 0).await.unwrap();
        sender.publish(pattern(1)).await.unwrap();
        assert_eq!(sender.flush().await.is_ok(), is_sent);
        assert_eq!(group.frames.lock().unwrap().len(), usize::from(is_sent));
    }
}

#[tokio::test(start_paused = true)]
async fn patience_runs_out_although_calls_are_cancelled() {
    let (_, server) = server();
    let (ours, theirs) = duplex(1 << 10);
    let node = tokio::spawn(async move { server.serve(theirs, Peer::app()).await });
    let client = Client::over(ours, "test").await.unwrap();
    client.set_patience(Duration::from_secs(10));
    node.abort();
    client.lost().await;
    for second in 0..20 {
        if let Ok(result) = timeout(Duration::from_secs(1), client.call(&NodeStatus {})).await {
            assert!(matches!(result, Err(CallError::Connect(_))), "{result:?}");
            return assert!(second >= 9, "gave up after {second} s");
        }
    }
    panic!("the client never gave up");
}

#[tokio::test(start_paused = true)]
async fn only_admins_change_names() {
    let (_, server) = group();
    let admin = connect(&server, Peer::admin()).await;
    assert_eq!(admin.set_name("web", "web.x").await.unwrap().app, "web.x");
    assert_eq!(code(admin.set_name("a.b", "web.x").await), Code::BadRequest);
    let app = connect(&server, Peer::app()).await;
    assert_eq!(code(app.set_name("web", "web.x").await), Code::Denied);
    assert_eq!(code(app.forget_name("web").await), Code::Denied);
    assert_eq!(
        code(app.names().await),
        Code::NotFound,
        "reached the service"
    );
}

#[tokio::test(start_paused = true)]
async fn rejects_invalid_additions() {
    let mut bare = Bare::open(&group().1, Peer::component("game")).await;
    let attach = |key: &str, value| json!({"app": "game", "as": "peer", key: value});
    let port = json!([{"proto": "tcp", "port": 1, "as": 0}]);
    let both = json!({"att": 1, "data": {"hex": ""}, "more": true, "last": true});
    let invalid = [
        ("app.attach", attach("name", json!(""))),
        ("app.attach", attach("name", json!("a\nb"))),
        ("app.attach", attach("name", json!("x".repeat(65)))),
        ("app.attach", attach("standby", json!(true))),
        ("app.attach", attach("ports", port)),
        ("frames.send", both),
        ("app.report", json!({"att": 1})),
        ("tunnel.open", json!({"app": "game", "port": 0})),
        ("tunnel.open", json!({"app": "game", "https": ""})),
        (
            "tunnel.open",
            json!({"app": "game", "permit": {"hex": "00".repeat(1_025)}}),
        ),
    ];
    bare.assert_refused(1, &invalid, Code::BadRequest).await;
    let foreign = [
        ("tunnel.open", json!({"app": "other"})),
        ("app.attach", json!({"app": "other", "as": "sink"})),
        ("name.list", json!({})),
    ];
    bare.assert_refused(11, &foreign, Code::Denied).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_replica_states_a_valid_capacity_and_url() {
    let (_, server) = group();
    let client = connect(&server, Peer::app()).await;
    let attach = |role, capacity, url: &str| {
        let mut params = player("ann");
        (params.role, params.capacity) = (role, Some(capacity));
        params.url = Some(url.to_owned());
        client.attach_with(params)
    };
    let url = "https://example.org/a";
    assert_eq!(code(attach(As::Peer, 1, url).await), Code::BadRequest);
    assert_eq!(code(attach(As::Replica, 0, url).await), Code::BadRequest);
    assert_eq!(
        code(attach(As::Replica, 1, "a.org").await),
        Code::BadRequest
    );
    attach(As::Replica, u64::MAX, url).await.unwrap();
    let mut params = RouteResolve::new("game");
    params.client = "2001:db8::1".parse().ok();
    let replica = client.call(&params).await.unwrap().nodes.remove(0);
    assert_eq!(replica.url.as_deref(), Some(url));
    assert_eq!(replica.at, ["2001:db8::1"]);
}

#[tokio::test(start_paused = true)]
async fn list_of_replicas_joins_all_pages() {
    let (_, server) = group();
    let client = connect(&server, Peer::app()).await;
    let all = client.replicas("game").await.unwrap();
    let nodes: Vec<_> = all.into_iter().map(|replica| replica.node).collect();
    assert_eq!(nodes, ["a", "aa", "aaa"]);
}
