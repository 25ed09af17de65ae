//! The clients of a service. Each request and each reply is one line.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc, oneshot},
    time::{Instant, sleep, timeout},
};

use super::world::Input;

/// Maximum concurrent clients. Overflow: further clients wait to be accepted.
const CLIENTS_MAX: usize = 256;

/// Maximum length of a line, bytes.
const LINE_MAX: u64 = 64 << 10;

/// Timeout for the reply to a request. The connection closes when it expires.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle timeout of a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Pending requests and counters of served ones. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Clients(Arc<ClientTable>);

#[derive(Debug)]
struct ClientTable {
    /// Reply channels by request number; at most one for each client.
    waiting: Mutex<BTreeMap<i64, oneshot::Sender<Bytes>>>,
    /// Latency target of a reply.
    in_time: Duration,
    served: AtomicU64,
    served_in_time: AtomicU64,
    /// Replies that are not yet written to their clients.
    unsent: AtomicUsize,
}

impl Clients {
    /// Creates an empty set of clients with the latency target `in_time`.
    pub(super) fn new(in_time: Duration) -> Self {
        Self(Arc::new(ClientTable {
            waiting: Mutex::default(),
            in_time,
            served: AtomicU64::new(0),
            served_in_time: AtomicU64::new(0),
            unsent: AtomicUsize::new(0),
        }))
    }

    /// Replies to a request. Returns `false` if the request is no longer pending.
    pub(super) fn answer(&self, client: i64, answer: Bytes) -> bool {
        let reply = self.waiting().remove(&client);
        self.0.unsent.fetch_add(1, Ordering::Relaxed);
        let taken = reply.is_some_and(|reply| reply.send(answer).is_ok());
        if !taken {
            self.0.unsent.fetch_sub(1, Ordering::Relaxed);
        }
        taken
    }

    /// Waits until all replies are written, since a program may exit right after its last one.
    pub(super) async fn flush(&self) {
        let sent = async {
            while self.0.unsent.load(Ordering::Relaxed) > 0 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        // A client that does not read must not delay the exit.
        drop(timeout(Duration::from_secs(1), sent).await);
    }

    /// Returns the requests served since the last call, as `[in time, total]`.
    pub(super) fn served(&self) -> [u64; 2] {
        [&self.0.served_in_time, &self.0.served].map(|count| count.swap(0, Ordering::Relaxed))
    }

    /// Accepts clients and forwards their requests to `program`.
    pub(super) async fn accept(self, listener: TcpListener, program: mpsc::Sender<Input>) {
        let permits = Arc::new(Semaphore::new(CLIENTS_MAX));
        let numbers = Arc::new(AtomicU64::new(0));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(Duration::from_millis(100)).await;
                continue;
            };
            let (clients, numbers) = (self.clone(), Arc::clone(&numbers));
            let program = program.clone();
            tokio::spawn(async move {
                // An error only means that the client disconnected.
                drop(clients.serve(stream, &numbers, &program).await);
                drop(permit);
            });
        }
    }

    async fn serve(
        &self,
        mut stream: TcpStream,
        numbers: &AtomicU64,
        program: &mpsc::Sender<Input>,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let (read, mut write) = stream.split();
        let mut read = BufReader::new(read);
        loop {
            let mut line = Vec::new();
            let mut bounded = (&mut read).take(LINE_MAX);
            let length = timeout(IDLE_TIMEOUT, bounded.read_until(b'\n', &mut line)).await??;
            if length == 0 || line.pop() != Some(b'\n') {
                return Ok(());
            }
            if line.last() == Some(&b'\r') {
                line.pop();
            }
            let began = Instant::now();
            let number = numbers.fetch_add(1, Ordering::Relaxed) + 1;
            let number = i64::try_from(number).unwrap_or(i64::MAX);
            let (reply, answer) = oneshot::channel();
            self.waiting().insert(number, reply);
            let request = Input::Request(number, line.into());
            let answered = timeout(REPLY_TIMEOUT, async {
                program.send(request).await.ok()?;
                answer.await.ok()
            });
            let Ok(Some(answer)) = answered.await else {
                self.waiting().remove(&number);
                return Ok(());
            };
            let answer = [&answer[..], b"\n"].concat();
            let written = timeout(REPLY_TIMEOUT, write.write_all(&answer)).await;
            self.0.unsent.fetch_sub(1, Ordering::Relaxed);
            written??;
            self.0.served.fetch_add(1, Ordering::Relaxed);
            if began.elapsed() <= self.0.in_time {
                self.0.served_in_time.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<i64, oneshot::Sender<Bytes>>> {
        let waiting = self.0.waiting.lock();
        waiting.unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn request(stream: &mut BufReader<TcpStream>, line: &str) -> String {
        stream.write_all(line.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_line(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn replies_to_each_line_and_closes_when_the_program_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let clients = Clients::new(REPLY_TIMEOUT);
        let (program, mut inputs) = mpsc::channel(1);
        tokio::spawn(clients.clone().accept(listener, program));
        let answers = clients.clone();
        let program = tokio::spawn(async move {
            while let Some(Input::Request(client, line)) = inputs.recv().await {
                if line.starts_with(b"end") {
                    return;
                }
                assert!(answers.answer(client, line.to_ascii_uppercase().into()));
                assert!(!answers.answer(client, line));
            }
        });
        let connect = async || BufReader::new(TcpStream::connect(address).await.unwrap());
        let (mut one, mut other) = (connect().await, connect().await);
        assert_eq!(request(&mut one, "one\n").await, "ONE\n");
        assert_eq!(request(&mut other, "other\r\n").await, "OTHER\n");
        assert_eq!(request(&mut one, "again\n").await, "AGAIN\n");
        assert_eq!(clients.served(), [3, 3]);
        assert_eq!(clients.served(), [0, 0]);
        one.write_all(b"end\n").await.unwrap();
        program.await.unwrap();
        assert_eq!(request(&mut other, "anybody?\n").await, "");
    }
}
