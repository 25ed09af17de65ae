//! The key of a closed network, and the checks that its commands share.

use std::path::PathBuf;

use opus_config::{BaseDirectories, keys};
use opus_ipc::{client::Client, message::NodeConfig};
use opus_keys::Key;
use opus_member::NetworkKey;

use super::{
    exit::{Exit, Failure},
    sources::sudo_user_directories,
};

const KEY_FILE: &str = "network.key";

/// The option `--key`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct NetworkKeyArg {
    /// The key of the closed network [default: network.key in the configuration directory]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
}

impl NetworkKeyArg {
    pub(super) fn path(&self) -> Result<PathBuf, Failure> {
        let dir = key_dir(&BaseDirectories::of_process());
        let path = self.key.clone().or(dir.map(|dir| dir.join(KEY_FILE)));
        path.ok_or_else(|| Failure::usage("there is no home directory; name the key with --key"))
    }

    /// Loads the key of the node's network. The node never sees it.
    pub(super) async fn load(&self, client: &Client) -> Result<NetworkKey, Failure> {
        let public = require_closed(client).await?;
        let path = self.path()?;
        let problem = match Key::load(&path) {
            Ok(key) if *key.public() == public => {
                return Ok(NetworkKey::new(&client.welcome().network, *key.secret()));
            }
            Ok(_) => format!("{} is another key", path.display()),
            Err(error) => error.to_string(),
        };
        let failure = Failure::new(
            Exit::Denied,
            format!("this needs the network's key: {problem}"),
        );
        Err(failure.help("run it where the network was created, or add --key FILE"))
    }
}

/// The directory of the user's keys. Under `sudo`, it is the caller's if only that has the key.
pub(super) fn key_dir(directories: &BaseDirectories) -> Option<PathBuf> {
    let has_key = |dir: &PathBuf| dir.join(KEY_FILE).exists();
    let own = directories.config_dir();
    if own.as_ref().is_some_and(has_key) {
        return own;
    }

    let callers = sudo_user_directories().and_then(|caller| caller.config_dir());
    callers.filter(has_key).or(own)
}

/// Returns the public key of the node's network. Errors: the network is open.
pub(super) async fn require_closed(client: &Client) -> Result<[u8; 32], Failure> {
    let config = client.call(&NodeConfig {}).await?;
    let public = config
        .text(keys::NETWORK_KEY.name)
        .and_then(keys::public_key);
    public.ok_or_else(|| {
        let message = "this needs a closed network, but this node's network has no list of members";
        Failure::failed(message).help("opus-node create, which starts a closed network")
    })
}
