//! Turns command-line options into sources of configuration.

use std::path::PathBuf;

use opus_config::{
    BaseDirectories, Config, MergedConfig, Sources,
    keys::{self, KEYS, nearest},
    layers::Values,
};

use super::{
    args::{Global, NodeArgs, RunArgs},
    exit::Failure,
};

/// Loads the configuration that the options select.
pub(super) fn load_config(
    global: &Global,
    node: &NodeArgs,
    flags: Values,
) -> Result<(Config, MergedConfig), Failure> {
    Ok(Config::load(&sources(global, node, flags)?)?)
}

/// The configuration sources that the options select. Errors: `--set` names an unknown key.
pub(super) fn sources(
    global: &Global,
    node: &NodeArgs,
    mut flags: Values,
) -> Result<Sources, Failure> {
    for assignment in &node.set {
        let (name, text) = assignment
            .split_once('=')
            .ok_or_else(|| Failure::usage(format!("--set {assignment}: must be KEY=VALUE")))?;
        let key = keys::find(name).ok_or_else(|| {
            let near = nearest(name, KEYS.iter().map(|key| key.name));
            let help = near.map_or("opus-node env".to_owned(), |key| {
                format!("--set {key}={text}")
            });
            Failure::usage(format!("--set {name}: unknown key")).help(help)
        })?;
        flags.insert(key, key.read(text));
    }
    let text = |text: &Option<String>| text.clone().map(toml::Value::from);
    let path = |path: &Option<PathBuf>| text(&path.as_ref().map(|p| p.display().to_string()));
    let given = [
        (keys::SOCKET.key, text(&global.socket)),
        (keys::NETWORK.key, text(&global.network)),
        (keys::DATA_DIR.key, path(&global.data_dir)),
    ];
    for (key, value) in given {
        flags.extend(value.map(|value| (key, value)));
    }
    Ok(Sources::of_process(
        global.config.clone(),
        flags,
        node.strict,
    ))
}

/// Converts the flags of `run` to configuration values.
pub(super) fn run_flags(run: &RunArgs) -> Values {
    let text = |text: &Option<String>| text.clone().map(toml::Value::from);
    let list = |list: &[String]| {
        let items: Vec<toml::Value> = list.iter().cloned().map(Into::into).collect();
        (!items.is_empty()).then(|| items.into())
    };
    let psk_file = run.psk_file.as_ref().map(|path| path.display().to_string());
    let mdns = (run.mdns || run.no_mdns).then(|| (!run.no_mdns).into());
    let given = [
        (keys::PROFILE.key, text(&run.profile)),
        (keys::LISTEN.key, list(&run.listen)),
        (keys::BOOTSTRAP.key, list(&run.bootstrap)),
        (keys::MDNS.key, mdns),
        (keys::UPNP.key, run.no_upnp.then(|| false.into())),
        (keys::PSK_FILE.key, text(&psk_file)),
        (keys::LOG_FILTER.key, text(&run.log)),
        (keys::LOG_FORMAT.key, text(&run.log_format)),
    ];
    let present = given
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)));
    present.collect()
}

/// The default directories of the user who has called `sudo`.
pub(super) fn sudo_user_directories() -> Option<BaseDirectories> {
    let home = opus_keys::sys::SudoCaller::find()?.home;
    Some(BaseDirectories {
        data_home: Some(home.join(".local/share")),
        config_home: Some(home.join(".config")),
        home: Some(home),
        ..BaseDirectories::default()
    })
}

#[cfg(test)]
mod tests {
    use opus_config::Origin;

    use super::*;
    use crate::exit::Exit;

    fn node(set: &[&str]) -> NodeArgs {
        NodeArgs {
            set: set.iter().map(|&text| text.to_owned()).collect(),
            ..NodeArgs::default()
        }
    }

    #[test]
    fn flags_of_run_become_values() {
        let run = RunArgs {
            listen: vec!["/ip4/127.0.0.1/tcp/0".to_owned()],
            no_mdns: true,
            log: Some("debug".to_owned()),
            ..RunArgs::default()
        };
        let global = Global {
            socket: Some("/nowhere/s".to_owned()),
            data_dir: Some("/nowhere".into()),
            ..Global::default()
        };
        let set = node(&["limits.memory=1 GiB", "relay_server=yes"]);
        let (config, merged) = load_config(&global, &set, run_flags(&run)).unwrap();
        assert_eq!(config.socket, PathBuf::from("/nowhere/s"));
        assert_eq!(config.limits.memory_bytes, 1 << 30);
        assert_eq!(config.log.filter, "debug");
        assert!(!config.net.mdns && config.is_loopback_only());
        assert_eq!(merged.values[&keys::MDNS].1, Origin::Flag);
    }

    #[test]
    fn invalid_set_is_a_usage_error() {
        for bad in ["limits.memory", "limits.memroy=1", "mdns=maybe"] {
            let refused =
                load_config(&Global::default(), &node(&[bad]), Values::new()).unwrap_err();
            assert_eq!(refused.exit, Exit::Usage, "{bad}");
        }
    }
}
