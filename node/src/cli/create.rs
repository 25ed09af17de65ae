//! `create`: starts a closed network.

use opus_config::Config;
use opus_keys::Key;
use opus_member::NetworkKey;

use super::{
    args::{Global, RunArgs},
    exit::{Exit, Failure},
    join,
    network_key::NetworkKeyArg,
    output::note,
    run,
};
use crate::{
    daemon::StartedBy,
    invite::{Access, Invite, InviteLock, JOINED_FILE},
};

/// Options of `create`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    key: NetworkKeyArg,
    #[command(flatten)]
    run: RunArgs,
}

/// Creates the key if it is missing, stores the public key as a setting, and runs an inviter.
pub(super) fn create(global: &Global, args: &CreateArgs) -> Result<Exit, Failure> {
    let sources = run::prepare(global, &args.run)?;
    let dir = join::config_dir(&sources)?;
    if args.key.path()?.starts_with(&dir) {
        // The key's directory is private, whereas the lock would create it readable for all.
        opus_keys::sys::create_dir(&dir, 0o700).map_err(Failure::cannot("create", &dir))?;
    }

    let lock = InviteLock::acquire(&dir).map_err(Failure::cannot("lock", &dir))?;
    let (current, _) = Config::load(&sources.clone().without_pipe())?;
    let path = args.key.path()?;
    if let Some(public) = current.net.network_key {
        let key = path.exists().then(|| Key::load(&path)).transpose()?;
        let Some(key) = key.filter(|it| *it.public() == public) else {
            let message = format!(
                "this node is in a closed network whose key is not {}; nothing has changed",
                path.display()
            );
            let file = dir.join(JOINED_FILE);
            let help = format!(
                "opus-node run; or leave that network by deleting {}",
                file.display()
            );
            return Err(Failure::failed(message).help(help));
        };
        let key = NetworkKey::new(&current.network, *key.secret());
        return run::run(global, &args.run, StartedBy::Create(key), lock);
    }
    let (own, _) = Config::load(&join::without_invitations(sources.clone()))?;
    let shared_key = own.net.psk_file.as_deref().map(Access::from_key_file);
    let shared_key = shared_key
        .transpose()
        .map_err(|error| Failure::failed(format!("cannot read psk_file: {error}")))?;
    let (key, is_new) = Key::open(&path)?;
    if is_new {
        note(&format!(
            "created the network's key {}; keep a copy, because it cannot be replaced",
            path.display()
        ));
    }
    let settings = Invite {
        network: own.network,
        addresses: Vec::new(),
        authority: None,
        // Without a shared key, this keeps the key file of an earlier network.
        access: shared_key.unwrap_or(Access::Private),
        network_key: Some(*key.public()),
        ticket: None,
        proposals: Vec::new(),
    };
    let was_invited = dir.join(JOINED_FILE).exists();
    join::store(&settings, &dir, &sources)?;
    if was_invited {
        note("the earlier invitation no longer applies, including its key and its proposed limits");
    }
    note("the network is closed; `opus-node invite` prints a code for another node");
    let key = NetworkKey::new(&settings.network, *key.secret());
    run::run(global, &args.run, StartedBy::Create(key), lock)
}
