//! The sockets of the responder: questions come in, answers go out, and nobody gets too many.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hickory_proto::op::{Message, MessageType};
use opus_core::{Bucket, Time};
use opus_swarm::meter::{Priority, Transport};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    task::JoinHandle,
    time::{interval, sleep, timeout},
};
use tokio_util::compat::FuturesAsyncReadCompatExt;

use super::{
    ANSWERS, Meaning, Names,
    answer::{self, Asked},
};
use crate::{
    net::addr::block_of,
    runtime::Followed,
    service::routes::places,
    traffic::{Traffic, metered_socket},
};

/// Longest question.
const QUESTION_MAX: usize = 1_500;
/// Questions whose answer has to be looked up first. Overflow: dropped, and the client asks again.
const LOOKUPS_MAX: usize = 256;
/// Connections over TCP. Overflow: closed at once.
const CONNECTIONS_MAX: usize = 256;
/// A connection is idle for so long at most.
const IDLE: Duration = Duration::from_secs(10);
/// Address blocks whose questions are counted. Overflow: all begin anew.
const BLOCKS_MAX: usize = 16_384;
/// Services that nobody asked for in this time are no longer followed.
const FORGET: Duration = Duration::from_secs(60);
/// After an error of the socket.
const PAUSE: Duration = Duration::from_millis(20);
/// Given up after so many of these in a row: a minute.
const ERRORS_MAX: u32 = 3_000;

/// See the module. Ends when it is dropped.
#[derive(Debug)]
pub struct Server {
    /// Where it answers.
    pub address: SocketAddr,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Server {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// What a client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Share {
    Answer,
    /// One that costs us little and tells a real client to come over TCP.
    Short,
    Nothing,
}

/// Counts what each address block asks.
#[derive(Debug)]
struct Limits {
    rate: u32,
    blocks: Mutex<BTreeMap<IpAddr, (Bucket, Bucket)>>,
}

impl Limits {
    fn share(&self, ip: IpAddr, now: Time) -> Share {
        if self.rate == 0 || ip.is_loopback() {
            return Share::Answer;
        }
        let mut blocks = self.blocks.lock().unwrap_or_else(PoisonError::into_inner);
        if blocks.len() >= BLOCKS_MAX {
            blocks.clear();
        }
        let rate = self.rate;
        let new = || (Bucket::new(rate, rate), Bucket::new(rate, rate));
        let (answers, short) = blocks.entry(block_of(ip)).or_insert_with(new);
        if answers.take(now) {
            Share::Answer
        } else if short.take(now) {
            Share::Short
        } else {
            Share::Nothing
        }
    }
}

impl Server {
    pub(super) async fn bind(at: SocketAddr, rate: u32, names: Arc<Names>) -> io::Result<Self> {
        let udp = UdpSocket::bind(at).await?;
        let address = udp.local_addr()?;
        let tcp = TcpListener::bind(address).await?;
        let limits = Limits {
            rate,
            blocks: Mutex::default(),
        };
        let (cleaned, limits) = (Arc::clone(&names), Arc::new(limits));
        let tasks = vec![
            tokio::spawn(answer_datagrams(
                udp,
                Arc::clone(&names),
                Arc::clone(&limits),
            )),
            tokio::spawn(accept(tcp, names, limits)),
            tokio::spawn(forget(cleaned)),
        ];
        Ok(Self { address, tasks })
    }
}

async fn forget(names: Arc<Names>) {
    let mut looks = interval(FORGET);
    // The others of the server ended with it.
    while Arc::strong_count(&names) > 1 {
        looks.tick().await;
        names.forget(Followed::is_idle);
    }
}

async fn answer_datagrams(socket: UdpSocket, names: Arc<Names>, limits: Arc<Limits>) {
    let socket = Arc::new(socket);
    let places = Arc::new(Semaphore::new(LOOKUPS_MAX));
    let mut buffer = vec![0; QUESTION_MAX];
    let mut errors = 0;
    while errors < ERRORS_MAX {
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            errors += 1;
            sleep(PAUSE).await;
            continue;
        };
        errors = 0;
        let traffic = names.handle.traffic();
        let route = traffic.route_to(from.ip(), Transport::Udp);
        traffic.meter().count_received(route, length);
        // The rate limit comes first, so that a flood is not parsed.
        let share = limits.share(from.ip(), names.handle.clock().now());
        let question = (share != Share::Nothing).then(|| read(&buffer[..length]));
        let Some(question) = question.flatten() else {
            continue;
        };
        let short = (share == Share::Short).then(|| answer::cut_short(&question));
        let short = short.flatten();
        let told = short.or_else(|| {
            let answer = known(&names, &question)?;
            answer::datagram(&question, &answer)
        });
        if let Some(bytes) = told {
            reply(&socket, &bytes, from, traffic).await;
            continue;
        }
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            continue;
        };
        let (socket, names) = (Arc::clone(&socket), Arc::clone(&names));
        tokio::spawn(async move {
            let answer = looked_up(&names, &question).await;
            if let Some(bytes) = answer::datagram(&question, &answer) {
                reply(&socket, &bytes, from, names.handle.traffic()).await;
            }
            drop(place);
        });
    }
}

/// Sends a reply if the node's limits allow it. A client that gets none asks again.
async fn reply(socket: &UdpSocket, bytes: &[u8], to: SocketAddr, traffic: &Traffic) {
    let route = traffic.route_to(to.ip(), Transport::Udp);
    if traffic
        .meter()
        .try_send(route, Priority::Committed, bytes.len())
    {
        drop(socket.send_to(bytes, to).await);
    }
}

async fn accept(listener: TcpListener, names: Arc<Names>, limits: Arc<Limits>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut errors = 0;
    while errors < ERRORS_MAX {
        let Ok((stream, from)) = listener.accept().await else {
            errors += 1;
            sleep(PAUSE).await;
            continue;
        };
        errors = 0;
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            continue;
        };
        let (names, limits) = (Arc::clone(&names), Arc::clone(&limits));
        tokio::spawn(async move {
            // However it ends, the client knows.
            drop(converse(stream, from.ip(), &names, &limits).await);
            drop(place);
        });
    }
}

/// Questions over TCP have their length in front, and so have the answers.
async fn converse(
    stream: TcpStream,
    from: IpAddr,
    names: &Names,
    limits: &Limits,
) -> io::Result<()> {
    let mut stream = metered_socket(stream, names.handle.traffic())?.0.compat();
    loop {
        let length = timeout(IDLE, stream.read_u16()).await??;
        let mut bytes = vec![0; usize::from(length).min(QUESTION_MAX)];
        timeout(IDLE, stream.read_exact(&mut bytes)).await??;
        let now = names.handle.clock().now();
        let question = (limits.share(from, now) != Share::Nothing).then(|| read(&bytes));
        let Some(question) = question.flatten() else {
            return Ok(());
        };
        let answer = match known(names, &question) {
            Some(answer) => answer,
            None => looked_up(names, &question).await,
        };
        let bytes = answer.to_vec().map_err(io::Error::other)?;
        let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
        let whole = [&length.to_be_bytes()[..], &bytes].concat();
        timeout(IDLE, stream.write_all(&whole)).await??;
    }
}

fn read(bytes: &[u8]) -> Option<Message> {
    let question = Message::from_vec(bytes).ok()?;
    // An answer to an answer would go on for ever.
    (question.metadata.message_type == MessageType::Query).then_some(question)
}

/// The answer, if it needs no look into the node.
fn known(names: &Names, question: &Message) -> Option<Message> {
    let zone = &names.zone;
    match answer::read(question, zone) {
        Asked::Refused(code) => Some(answer::refuse(question, code)),
        Asked::Nothing => Some(answer::nothing(question, zone, false)),
        Asked::Zone(kind) => Some(answer::of_zone(question, zone, kind)),
        Asked::App(app, kind) => {
            let service = names.cached(&app)?;
            Some(told(names, question, &service, kind))
        }
    }
}

async fn looked_up(names: &Names, question: &Message) -> Message {
    match answer::read(question, &names.zone) {
        Asked::App(app, kind) => {
            let service = names.look_up(&app).await;
            told(names, question, &service, kind)
        }
        Asked::Refused(_) | Asked::Nothing | Asked::Zone(_) => {
            answer::nothing(question, &names.zone, false)
        }
    }
}

fn told(
    names: &Names,
    question: &Message,
    meaning: &Meaning,
    kind: hickory_proto::rr::RecordType,
) -> Message {
    let Meaning::Service(service) = meaning else {
        return answer::nothing(question, &names.zone, false);
    };
    let drawn = service.ask(ANSWERS, None);
    let at: Vec<SocketAddr> = drawn
        .iter()
        .flat_map(|drawn| places(&drawn.replica).map(|(_, place)| place))
        .collect();
    answer::places(question, &names.zone, kind, &at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_that_asks_too_much_is_sent_to_tcp_and_then_gets_nothing() {
        let limits = Limits {
            rate: 10,
            blocks: Mutex::default(),
        };
        let ask = |ip: [u8; 4]| limits.share(ip.into(), Time::from_secs(1));
        let got: Vec<Share> = (0..30).map(|host| ask([192, 0, 2, host])).collect();
        for (share, count) in [
            (Share::Answer, 10),
            (Share::Short, 10),
            (Share::Nothing, 10),
        ] {
            assert_eq!(got.iter().filter(|&&it| it == share).count(), count);
        }
        assert_eq!(ask([192, 0, 3, 1]), Share::Answer, "another block");
        assert_eq!(ask([127, 0, 0, 1]), Share::Answer);
    }
}
