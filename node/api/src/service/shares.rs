//! `share.*`: the commands `share` and `forward` that the node keeps, and runs at each start.
//!
//! Each runs on a thread of its own, as a client of the node's socket like any other command.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc, thread, time::Duration};

use opus_apps::AppRef;
use opus_config::state::{FileKind, Loaded, StateDir};
use opus_ipc::message::{
    Check, Code, Empty, Fault, ShareKeep, ShareLine, ShareState, Shares, shares::KEPT_BYTES_MAX,
};
use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::checks::{bad, good};

/// Maximum kept commands. Overflow: further ones are refused.
const SHARES_MAX: usize = 64;
/// Longest wait for the first result of a new command. It covers three checks that time out.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a command to end. A share with clients then drains in the background.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A JSON object of [`ShareKeep`] by name. JSON at most triples the size of a word.
const KIND: FileKind = FileKind {
    name: "shares",
    tag: *b"SHAR",
    version: 1,
    bytes_max: SHARES_MAX * 4 * KEPT_BYTES_MAX,
};

/// The kept commands of a node.
#[derive(Debug)]
pub struct KeptShares {
    dir: StateDir,
    socket: PathBuf,
    run: fn(&KeptRun),
    /// The content of the file, locked during a change. `None`: it is unreadable, and stays.
    stored: Mutex<Option<BTreeMap<String, ShareKeep>>>,
    running: watch::Sender<BTreeMap<String, RunningShare>>,
    /// A problem with the file, until it is written again.
    defect: watch::Sender<Option<String>>,
}

/// The task of one command's thread.
#[derive(Debug)]
pub struct KeptRun {
    pub command: ShareKeep,
    /// The node's socket.
    pub socket: PathBuf,
    /// The command's state, which the thread keeps current.
    pub line: watch::Sender<ShareLine>,
    /// Cancelled when the command must end.
    pub stop: CancellationToken,
}

#[derive(Clone, Debug)]
struct RunningShare {
    line: watch::Receiver<ShareLine>,
    stop: CancellationToken,
}

impl KeptShares {
    /// Reads the commands of earlier runs. Blocks. `run` runs one until it must end.
    pub fn open(dir: &StateDir, socket: PathBuf, run: fn(&KeptRun)) -> Arc<Self> {
        let parse = |payload: Option<Vec<u8>>| {
            serde_json::from_slice(payload.as_deref().unwrap_or(b"{}")).map_err(|it| it.to_string())
        };
        let mut problem = None;
        let stored = match dir.load(&KIND) {
            Ok(Loaded::Absent) => parse(None),
            Ok(Loaded::Good(payload)) => parse(Some(payload)),
            Ok(Loaded::Recovered {
                payload, defect, ..
            }) => {
                problem = Some(format!("the file of kept shares was corrupt: {defect}"));
                parse(payload)
            }
            Ok(Loaded::Newer(_)) => Err("a newer release wrote it".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = &stored {
            problem = Some(format!("cannot read the file of kept shares: {error}"));
        }
        Arc::new(Self {
            dir: dir.clone(),
            socket,
            run,
            stored: Mutex::new(stored.ok()),
            running: watch::Sender::default(),
            defect: watch::Sender::new(problem),
        })
    }

    /// Starts the stored commands.
    pub async fn start_all(&self) {
        for (name, command) in self.stored.lock().await.iter().flatten() {
            self.start(name, command);
        }
    }

    /// Ends all commands until the next start.
    pub fn end_all(&self) {
        for share in self.running.borrow().values() {
            share.stop.cancel();
        }
    }

    /// Runs and stores a command. Errors: it fails or cannot be stored; nothing has changed.
    pub(super) async fn keep(&self, command: ShareKeep) -> Result<ShareLine, Fault> {
        let mut stored = self.stored.lock().await;
        let stored = stored.as_mut().ok_or_else(|| self.unreadable())?;
        // Repeating a command must not cut its clients. A failed one has none, and starts again.
        let mut lines = self.list().shares.into_iter();
        if let Some(line) = lines.find(|it| stored.get(&it.name) == Some(&command))
            && line.state != ShareState::Failed
        {
            if self.defect.borrow().is_some() {
                self.save(stored, stored.clone()).await?;
            }
            return Ok(line);
        }
        let (replaced, mut next): (BTreeMap<_, _>, BTreeMap<_, _>) = stored
            .clone()
            .into_iter()
            .partition(|(_, old)| replaces(&command, old));
        if next.len() >= SHARES_MAX {
            let msg = format!("a node keeps at most {SHARES_MAX} shares and forwards");
            return Err(Fault::new(Code::Quota, msg).help("opus-node shares stop NAME"));
        }
        let name = replaced.keys().next().cloned();
        let name = name.unwrap_or_else(|| free_name(&command.app, &next));
        for name in replaced.keys() {
            self.end(name).await;
        }
        let mut line = self.start(&name, &command);
        drop(
            timeout(
                START_TIMEOUT,
                line.wait_for(|it| it.state != ShareState::Starting),
            )
            .await,
        );
        let line = line.borrow().clone();
        next.insert(name.clone(), command);
        let saved = if line.state == ShareState::Failed {
            Err(Fault::new(
                Code::Unavailable,
                line.why.clone().unwrap_or_default(),
            ))
        } else {
            self.save(stored, next).await
        };
        if saved.is_err() {
            self.end(&name).await;
            for (name, command) in &replaced {
                self.start(name, command);
            }
        }
        saved.map(|()| line)
    }

    /// Ends and removes a command. Errors: it is unknown or stays stored; nothing has changed.
    pub(super) async fn stop(&self, name: &str) -> Result<Empty, Fault> {
        let mut stored = self.stored.lock().await;
        let stored = stored.as_mut().ok_or_else(|| self.unreadable())?;
        let mut found = stored.iter().filter(|(key, it)| {
            *key == name || (name.contains('.') && AppRef::refers_to(name, &it.app))
        });
        let (Some((name, _)), None) = (found.next(), found.next()) else {
            let msg = format!("no share or forward is kept under the name {name:?}");
            return Err(Fault::new(Code::NotFound, msg).help("opus-node shares"));
        };
        let name = name.clone();
        let mut next = stored.clone();
        next.remove(&name);
        self.save(stored, next).await?;
        self.end(&name).await;
        Ok(Empty {})
    }

    pub(super) fn list(&self) -> Shares {
        let running = self.running.borrow();
        let shares = running
            .values()
            .map(|it| it.line.borrow().clone())
            .collect();
        Shares { shares }
    }

    /// The check of `doctor`, if anything is kept.
    pub(super) fn check(&self) -> Option<Check> {
        if let Some(cause) = self.defect.borrow().clone() {
            let fix = "repeat the commands with --keep that opus-node shares does not list";
            return Some(bad("shares", cause, fix.to_owned()));
        }
        let lines = self.list().shares.into_iter();
        let ShareLine {
            name, kind, why, ..
        } = lines.min_by_key(|it| it.why.is_none())?;
        let Some(why) = why else {
            return Some(good("shares"));
        };
        let fix =
            format!("the node keeps trying; remove the cause, or run opus-node shares stop {name}");
        Some(bad("shares", format!("the kept {kind} {name}: {why}"), fix))
    }

    fn start(&self, name: &str, command: &ShareKeep) -> watch::Receiver<ShareLine> {
        let mut first = ShareLine::default();
        name.clone_into(&mut first.name);
        first.kind.clone_from(&command.kind);
        first.app.clone_from(&command.app);
        first.ports.clone_from(&command.ports);
        let line = watch::Sender::new(first);
        let share = RunningShare {
            line: line.subscribe(),
            stop: CancellationToken::new(),
        };
        let task = KeptRun {
            command: command.clone(),
            socket: self.socket.clone(),
            line: line.clone(),
            stop: share.stop.clone(),
        };
        let run = self.run;
        let thread = thread::Builder::new().name("opus-kept".to_owned());
        if let Err(error) = thread.spawn(move || run(&task)) {
            line.send_modify(|line| {
                line.state = ShareState::Failed;
                line.why = Some(format!("cannot start a thread: {error}"));
            });
        }
        self.running
            .send_modify(|all| drop(all.insert(name.to_owned(), share)));
        line.subscribe()
    }

    /// Ends a command, and waits for its thread, which holds its ports.
    async fn end(&self, name: &str) {
        let mut share = None;
        self.running.send_modify(|all| share = all.remove(name));
        if let Some(mut share) = share {
            share.stop.cancel();
            drop(timeout(STOP_TIMEOUT, share.line.wait_for(|_| false)).await);
        }
    }

    async fn save(
        &self,
        stored: &mut BTreeMap<String, ShareKeep>,
        next: BTreeMap<String, ShareKeep>,
    ) -> Result<(), Fault> {
        let payload = serde_json::to_vec(&next).expect("text is valid JSON");
        let dir = self.dir.clone();
        let saved = spawn_blocking(move || {
            dir.save(&KIND, &payload)?;
            // Also as the previous copy, so that a corrupt file cannot revive a stopped share.
            drop(dir.save(&KIND, &payload));
            Ok::<_, opus_config::state::StateError>(())
        });
        let saved = saved.await.map_err(|_| opus_runtime::Stopped)?;
        saved.map_err(|error| {
            Fault::new(Code::Internal, error.to_string()).help("opus-node doctor")
        })?;
        *stored = next;
        self.defect.send_replace(None);
        Ok(())
    }

    fn unreadable(&self) -> Fault {
        let path = self.dir.path().join(KIND.name);
        let help = format!("repair or remove {}*, and restart the node", path.display());
        Fault::new(
            Code::Internal,
            self.defect.borrow().clone().unwrap_or_default(),
        )
        .help(help)
    }
}

/// Whether two commands of one kind and service claim the same port for clients.
fn replaces(new: &ShareKeep, old: &ShareKeep) -> bool {
    let is_claimed = |port| old.ports.iter().any(|it| client_port(it) == port);
    new.kind == old.kind
        && is_same_name(&new.app, &old.app)
        && listen_ip(new)
            .zip(listen_ip(old))
            .is_none_or(|(new, old)| overlaps(new, old))
        && new.ports.iter().map(|it| client_port(it)).any(is_claimed)
}

/// The forward for a machine's name leads to its service or to itself, as the ports demand.
fn is_same_name(one: &str, other: &str) -> bool {
    let is_machine = [one, other]
        .iter()
        .any(|it| opus_reach::without_zone(it).is_some());
    one == other || (is_machine && one.split('.').next() == other.split('.').next())
}

fn listen_ip(command: &ShareKeep) -> Option<IpAddr> {
    let mut options = command.options.iter();
    options.find_map(|it| it.strip_prefix("--listen=")?.parse().ok())
}

/// Whether two listeners cannot have the same port. `::` includes IPv4.
fn overlaps(one: IpAddr, other: IpAddr) -> bool {
    let covers = |all: IpAddr, ip: IpAddr| all.is_unspecified() && (all.is_ipv6() || ip.is_ipv4());
    one == other || covers(one, other) || covers(other, one)
}

/// The client's part of a port argument, and whether it is UDP. Free ports differ by their target.
fn client_port(port: &str) -> (&str, bool) {
    let number = port.split([':', '/']).next().filter(|&it| it != "0");
    (number.unwrap_or(port), port.ends_with("/udp"))
}

fn free_name(app: &str, taken: &BTreeMap<String, ShareKeep>) -> String {
    let short = app.split('.').next().unwrap_or(app);
    let numbered = (2..=SHARES_MAX).map(|number| format!("{short}-{number}"));
    let mut names = std::iter::once(short.to_owned()).chain(numbered);
    names
        .find(|name| !taken.contains_key(name))
        .expect("fewer names are taken")
}
