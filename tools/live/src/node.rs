//! The connection to the local node, and the names of an event's applications.

use std::{
    env, fmt, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use directories::BaseDirs;
use opus_apps::AppRef;
use opus_ipc::{
    client::{self, Attachment, CallError, Client},
    endpoint::{self, Endpoint},
    message::{AppShow, AttachParams, NodeStatus},
};
use tokio::time::{Instant, sleep, timeout};

use crate::failure::{Exit, Failure};

/// Delay between attempts while the node restarts, or while a spec is on its way.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Longest wait for a spec that was just deployed through another node.
pub(crate) const SPEC_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest wait for the socket of a node that is starting.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest wait for the greeting of a node that has accepted the connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between two questions about the node's limits. Its status names one for 5 s.
const LIMIT_INTERVAL: Duration = Duration::from_secs(4);

/// The cause and the remedy for a stream that falls behind.
pub(crate) const TOO_SLOW: &str = "the stream arrives late: a line has failed, or the stream \
    exceeds a line or an upload limit; run `opus-node status` at the source, or lower the bit rate";

/// Appended to an event's name for the service of its relays.
const WEB_SUFFIX: &str = "-web";

/// An application's name has at most 32 characters, including [`WEB_SUFFIX`].
const NAME_MAX: usize = 32 - WEB_SUFFIX.len();

/// An event. It displays as `hall1.OWNER`, the application that carries the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// The name without the owner, such as `hall1`.
    pub(crate) name: String,
    /// The public key that verifies specs and segments.
    pub(crate) owner: [u8; 32],
}

impl Event {
    /// The full name of the service whose replicas are the relays.
    pub(crate) fn web(&self) -> String {
        AppRef::new(&self.web_name(), self.owner).to_string()
    }

    /// The name of that service without the owner.
    pub(crate) fn web_name(&self) -> String {
        format!("{}{WEB_SUFFIX}", self.name)
    }

    /// The service whose replicas are the source and its standbys.
    pub(crate) fn origins(&self) -> AppRef {
        AppRef::new(&format!("{}-src", self.name), self.owner)
    }

    /// Returns `None` for a name without an owner.
    fn of(app: &AppRef) -> Option<Self> {
        Some(Self {
            name: app.name.clone(),
            owner: app.owner?,
        })
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        AppRef::new(&self.name, self.owner).fmt(f)
    }
}

/// Parses `hall1` or `hall1.OWNER` on the command line.
pub(crate) fn parse_name(text: &str) -> Result<AppRef, String> {
    let app = AppRef::from_input(text).map_err(|error| error.to_string())?;
    if app.name.len() > NAME_MAX {
        return Err(format!("an event's name has at most {NAME_MAX} characters"));
    }
    if app.name == "metrics" {
        return Err("relays use the path /metrics for scrapers; choose another name".to_owned());
    }
    Ok(app)
}

/// Connects to the node at `socket`, or else to the user's or the system's node.
///
/// Fails if no node answers within 2 s, the time for one that was started together with this
/// program. If it goes away later, calls wait until it is back.
pub(crate) async fn connect(socket: Option<String>) -> Result<Client, Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match connect_once(socket.clone()).await {
            Err(failure) if failure.exit == Exit::NoNode && Instant::now() < deadline => {}
            done => return done,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Warns once about each bottleneck.
pub(crate) async fn report_limits(client: Client) -> ! {
    let mut reported = Vec::new();
    loop {
        sleep(LIMIT_INTERVAL).await;
        if let Some(text) = bottleneck(&client)
            .await
            .filter(|it| !reported.contains(it))
        {
            tracing::warn!("{text}");
            reported.push(text);
        }
    }
}

/// The cause and the remedy, while a limit of the node or a line holds back its streams.
pub(crate) async fn bottleneck(client: &Client) -> Option<String> {
    let status = client.call(&NodeStatus {}).await.ok()?;
    if let Some(key) = status.limited_by {
        return Some(format!(
            "{key} of this node slows down the stream; to lift it: opus-node limit --{} none",
            key.trim_start_matches("limits.")
        ));
    }
    let is_late = status
        .checks?
        .iter()
        .any(|it| it.name == "delivery" && !it.ok);
    is_late.then(|| TOO_SLOW.to_owned())
}

/// Completes the name of an event that must exist. Errors: it is ambiguous, or unknown for 5 s.
pub(crate) async fn find(client: &Client, app: &AppRef) -> Result<Event, Failure> {
    let found = timeout(SPEC_TIMEOUT, resolve(client, app, || ())).await;
    found.unwrap_or_else(|_| {
        let message = format!("the event {app} is not known at this node");
        Err(Failure::failed(message).help("opus-node app list"))
    })
}

/// Completes the name of an event. For a name without an owner, waits until the event exists.
///
/// Errors: several owners use the name.
pub(crate) async fn wait_for(client: &Client, app: &AppRef) -> Result<Event, Failure> {
    match Event::of(app) {
        Some(event) => Ok(event),
        None => resolve(client, app, || report_waiting(&app.name)).await,
    }
}

/// Attaches to an application. Waits for its spec, and for a node that restarts.
///
/// Errors: the node refuses, as for a missing permit or a retired application.
pub(crate) async fn attach(client: &Client, params: AttachParams) -> Result<Attachment, Failure> {
    let attempt = || client.attach_with(params.clone());
    retry(client, &params.app, attempt, || report_waiting(&params.app)).await
}

/// Returns the short name if it means `event` at all members of a closed network, or else the full.
pub(crate) async fn shown(client: &Client, event: &Event) -> String {
    let full = event.to_string();
    let (Ok(_), Ok(names)) = tokio::join!(client.machines(false), client.names()) else {
        return full;
    };

    let is_claimed = (names.iter()).any(|line| line.app == full && line.name == event.name);
    if is_claimed { event.name.clone() } else { full }
}

async fn connect_once(socket: Option<String>) -> Result<Client, Failure> {
    let mut config = client::Config::new("opus-live");
    config.pause_max = RETRY_DELAY;
    config.patience = Duration::ZERO;
    let dial = Box::new(client::Paths::new(sockets(socket)?));
    let client = timeout(CONNECT_TIMEOUT, Client::with(dial, config)).await;
    let client = client.map_err(|_| {
        Failure::new(Exit::TimedOut, "the node does not answer").help("opus-node doctor")
    })??;
    client.set_patience(Duration::MAX);
    Ok(client)
}

async fn resolve(client: &Client, app: &AppRef, on_wait: impl FnOnce()) -> Result<Event, Failure> {
    let show = AppShow {
        app: app.to_string(),
    };
    let view = retry(client, &show.app, || client.call(&show), on_wait).await?;
    let event = view.app.parse().ok().as_ref().and_then(Event::of);
    event.ok_or_else(|| Failure::failed(format!("the node returned no owner for {app}")))
}

/// Repeats `attempt` while its error is transient. Calls `on_wait` before the first repetition.
async fn retry<T, F: Future<Output = Result<T, CallError>>>(
    client: &Client,
    app: &str,
    attempt: impl Fn() -> F,
    on_wait: impl FnOnce(),
) -> Result<T, Failure> {
    let mut on_wait = Some(on_wait);
    loop {
        match attempt().await {
            Err(error) if client.may_retry(app, &error).await => {}
            done => return Ok(done?),
        }
        if let Some(on_wait) = on_wait.take() {
            on_wait();
        }
        sleep(RETRY_DELAY).await;
    }
}

fn report_waiting(app: &str) {
    tracing::info!(app, "waiting for the application to reach the node");
}

/// The sockets to try, in order. A node that has joined another network than the default has a
/// socket of that name, which counts if it is the only one in its directory.
fn sockets(socket: Option<String>) -> Result<Vec<PathBuf>, Failure> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let network = variable("OPUS_NETWORK");
    let is_named = socket.is_some() || network.is_some();
    let data_home = BaseDirs::new().map(|base| base.data_dir().join("opus"));
    let data_home = data_home.unwrap_or_default();
    let default_dir = || data_home.join(network.as_deref().unwrap_or(endpoint::NETWORK));
    let endpoint = Endpoint {
        socket,
        runtime_dir: variable("XDG_RUNTIME_DIR").map(PathBuf::from),
        data_dir: variable("OPUS_DATA_DIR").map_or_else(default_dir, PathBuf::from),
        network,
    };
    let sockets = endpoint.candidates();
    let mut sockets = sockets.map_err(|error| Failure::usage(error.to_string()))?;
    if !is_named && !sockets.iter().any(|socket| socket.exists()) {
        let usual = sockets.iter().filter_map(|socket| socket.parent());
        let of_networks = entries(&data_home).map(|network| network.join("run"));
        let directories = usual.map(Path::to_owned).chain(of_networks);
        let other = directories.into_iter().find_map(|it| only_socket(&it));
        sockets.extend(other);
    }
    Ok(sockets)
}

fn only_socket(directory: &Path) -> Option<PathBuf> {
    let is_socket = |path: &PathBuf| path.extension().is_some_and(|it| it == "sock");
    let mut sockets = entries(directory).filter(is_socket);
    sockets.next().filter(|_| sockets.next().is_none())
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_name_leaves_room_for_the_service() {
        let longest = parse_name(&"a".repeat(NAME_MAX)).unwrap();
        let event = Event::of(&AppRef::new(&longest.name, [1; 32])).unwrap();
        assert_eq!(event.web().parse::<AppRef>().unwrap().owner, Some([1; 32]));
        assert!(parse_name(&"a".repeat(NAME_MAX + 1)).is_err());
    }

    #[test]
    fn picks_another_network_only_if_it_is_unambiguous() {
        let directory = tempfile::tempdir().unwrap();
        let [first, lock, second] =
            ["a.sock", "a.lock", "b.sock"].map(|it| directory.path().join(it));
        fs::write(&first, "").unwrap();
        fs::write(lock, "").unwrap();
        assert_eq!(only_socket(directory.path()), Some(first));
        fs::write(second, "").unwrap();
        assert_eq!(only_socket(directory.path()), None);
    }
}
