//! Tests of configuration layers, origins and errors.

mod saved;

use std::{collections::BTreeMap, fs, path::Path};

use super::{keys::Key, *};

fn sources() -> Sources {
    let directories = BaseDirectories {
        data_home: Some("/home/a/.local/share".into()),
        ..BaseDirectories::default()
    };
    Sources {
        directories,
        ..Sources::default()
    }
}

fn of_flags(values: &[(&Key, toml::Value)]) -> Result<(Config, MergedConfig), ConfigError> {
    let flags = values
        .iter()
        .map(|(key, value)| (**key, value.clone()))
        .collect();
    Config::load(&Sources { flags, ..sources() })
}

fn variables(values: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = values
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    owned.collect()
}

fn of_variables(values: &[(&str, &str)]) -> Result<(Config, MergedConfig), ConfigError> {
    let mut sources = sources();
    sources.directories.home = Some("/home/a".into());
    sources.variables = variables(values);
    Config::load(&sources)
}

#[test]
fn default_profile_is_home() {
    let (config, merged) = Config::load(&sources()).unwrap();
    assert_eq!(config.profile, Profile::Home);
    assert_eq!(config.network, "main");
    assert_eq!(config.data_dir, Path::new("/home/a/.local/share/opus/main"));
    assert_eq!(
        config.socket,
        Path::new("/home/a/.local/share/opus/main/run/main.sock")
    );
    assert_eq!(config.limits.memory_bytes, 512 << 20);
    assert_eq!(config.limits.up_bits_per_s, Some(10_000_000));
    assert!(
        config.net.mdns
            && config.net.nat.upnp
            && config.net.nat.relay_client
            && config.net.nat.relay_server
    );
    assert_eq!(config.net.listen.len(), 4);
    assert!(merged.warnings.is_empty());
}

#[test]
fn connections_follow_the_memory_unless_set() {
    for (memory, connections) in [("1 MB", 100), ("512 MiB", 2_048), ("none", 16_384)] {
        let (config, _) = of_flags(&[(&keys::LIMITS_MEMORY, memory.into())]).unwrap();
        assert_eq!(config.limits.connections, connections);
    }

    let (config, _) = of_flags(&[
        (&keys::LIMITS_MEMORY, "1 GiB".into()),
        (&keys::LIMITS_CONNECTIONS, 7.into()),
    ])
    .unwrap();
    assert_eq!(config.limits.connections, 7);
}

#[test]
fn profiles_have_their_documented_values() {
    let of = |name: &str| of_flags(&[(&keys::PROFILE, name.into())]).unwrap().0;
    let server = of("server");
    assert_eq!(server.limits.connections, 8_192);
    assert_eq!(server.net.kademlia, Kademlia::Server);
    assert_eq!(server.net.private_addresses, PrivateAddresses::Never);
    assert!(!server.net.mdns && server.net.nat.autonat_server && server.net.nat.relay_server);
    let isolated = of("isolated");
    assert_eq!(isolated.limits.up_bits_per_s, None);
    assert_eq!(isolated.net.kademlia, Kademlia::Off);
    assert_eq!(isolated.net.private_addresses, PrivateAddresses::Any);
    assert!(!(isolated.net.nat.autonat_server || isolated.net.nat.relay_server));
}

#[test]
fn later_layer_wins_and_keeps_its_origin() {
    let dir = tempfile::tempdir().unwrap();
    let [weak, strong] = ["a.toml", "b.toml"].map(|name| dir.path().join(name));
    fs::write(
        &weak,
        "mdns = false\nupnp = false\n[limits]\nmemory = \"1 GiB\"",
    )
    .unwrap();
    fs::write(&strong, "upnp = true\n[limits]\nmemory = \"2 GiB\"").unwrap();
    let sources = Sources {
        files: vec![weak.clone(), dir.path().join("absent.toml")],
        file: Some(strong.clone()),
        variables: variables(&[("OPUS_LIMITS_MEMORY", "3 GiB"), ("HOME", "/x")]),
        flags: [(keys::NETWORK.key, "test".into())].into(),
        ..sources()
    };
    let (config, merged) = Config::load(&sources).unwrap();
    assert_eq!(config.limits.memory_bytes, 3 << 30);
    assert!(config.net.nat.upnp && !config.net.mdns);
    let origin = |key: &Key| merged.values[key].1.clone();
    assert_eq!(
        origin(&keys::LIMITS_MEMORY),
        Origin::Variable("OPUS_LIMITS_MEMORY".to_owned())
    );
    assert_eq!(origin(&keys::UPNP), Origin::File(strong));
    assert_eq!(origin(&keys::MDNS), Origin::File(weak));
    assert_eq!(origin(&keys::NETWORK), Origin::Flag);
    assert_eq!(origin(&keys::LIMITS_DISK), Origin::Profile(Profile::Home));
    assert_eq!(origin(&keys::LOG_FILTER), Origin::Default);
}

#[test]
fn unknown_key_warns_and_fails_under_strict() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("opus.toml");
    fs::write(&file, "[limits]\nmemroy = \"1 GiB\"").unwrap();
    let mut sources = Sources {
        file: Some(file),
        variables: variables(&[("OPUS_MDSN", "1"), ("OPUS_SEED", "7")]),
        ..sources()
    };
    let (_, merged) = Config::load(&sources).unwrap();
    assert_eq!(merged.warnings.len(), 2);
    assert!(merged.warnings[0].ends_with("did you mean limits.memory?"));
    assert!(merged.warnings[1].ends_with("did you mean OPUS_MDNS?"));
    sources.strict = true;
    assert!(matches!(
        Config::load(&sources),
        Err(ConfigError::Strict(_))
    ));
}

#[test]
fn invalid_value_names_its_key_and_origin() {
    let bad = [
        ("OPUS_MDNS", "maybe"),
        ("OPUS_PROFILE", "cloud"),
        ("OPUS_LISTEN", "/ip4/1.2.3/tcp/1"),
        ("OPUS_LIMITS_CONNECTIONS", "1"),
        ("OPUS_LIMITS_UP", "10 MiB"),
        ("OPUS_DENY", "bob"),
        ("OPUS_NETWORK", "../x"),
        ("OPUS_OVERLAY_INSIDE", "0"),
        ("OPUS_OVERLAY_LINK_PRICE_MS", "-1"),
        ("OPUS_OVERLAY_LINK", "bob=3"),
    ];
    for (name, value) in bad {
        let refused = of_variables(&[(name, value)]).unwrap_err();
        assert!(refused.to_string().contains(name), "{refused}");
    }
}

#[test]
fn lists_come_from_a_variable_with_commas() {
    let listen = "/ip4/127.0.0.1/tcp/0,/ip4/127.0.0.1/udp/0/quic-v1";
    let (config, _) =
        of_variables(&[("OPUS_LISTEN", listen), ("OPUS_DENY", "203.0.113.0/24")]).unwrap();
    assert_eq!(config.net.listen.len(), 2);
    assert_eq!(config.net.deny.len(), 1);
}

#[test]
fn loopback_node_disables_discovery_despite_flags() {
    let listen = vec![
        toml::Value::from("/ip4/127.0.0.1/tcp/0"),
        "/ip6/::1/udp/0/quic-v1".into(),
    ];
    let (config, merged) =
        of_flags(&[(&keys::LISTEN, listen.into()), (&keys::MDNS, true.into())]).unwrap();
    assert!(config.is_loopback_only());
    assert!(
        !(config.net.mdns
            || config.net.nat.upnp
            || config.net.nat.autonat_client
            || config.net.nat.relay_client)
    );
    assert!(!(config.net.nat.autonat_server || config.net.nat.relay_server));
    assert_eq!(
        merged.values[&keys::MDNS].1.to_string(),
        "listens on loopback only"
    );
}

#[test]
fn requires_a_listener_and_a_data_directory() {
    let refused = of_flags(&[(&keys::LISTEN, toml::Value::Array(Vec::new()))]).unwrap_err();
    assert!(refused.to_string().contains("at least one address"));
    let homeless = Sources::default();
    assert!(matches!(Config::load(&homeless), Err(ConfigError::NoHome)));
}

#[test]
fn prices_of_links_come_from_a_file_or_a_variable() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("opus.toml");
    let [one, other] = [libp2p::PeerId::random(), libp2p::PeerId::random()];
    let text = format!(
        "[overlay]\nlink_price_ms = 2.5\nprovider = \"AS1234\"\ninside = 0.3\n\
         [[overlay.link]]\npeer = \"{one}\"\ncost_ms = 40\n"
    );
    fs::write(&file, text).unwrap();
    let mut sources = Sources {
        file: Some(file),
        ..sources()
    };
    let (config, merged) = Config::load(&sources).unwrap();
    assert_eq!(merged.warnings, Vec::<String>::new());
    assert_eq!(config.prices.half_us, 2_500);
    assert_eq!(config.prices.provider.as_deref(), Some("AS1234"));
    assert_eq!(config.prices.inside_permille, 300);
    assert_eq!(config.prices.links, BTreeMap::from([(one, 40_000)]));
    let link = format!("{other}=12.5");
    sources.variables = variables(&[("OPUS_OVERLAY_LINK", &link)]);
    let (config, _) = Config::load(&sources).unwrap();
    assert_eq!(config.prices.links, BTreeMap::from([(other, 12_500)]));
}

#[test]
fn socket_accepts_a_unix_prefix() {
    let (config, _) = of_variables(&[("OPUS_SOCKET", "unix:/tmp/a.sock")]).unwrap();
    assert_eq!(config.socket, Path::new("/tmp/a.sock"));
}

#[test]
fn unreadable_file_is_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("opus.toml");
    fs::write(&file, "mdns = ").unwrap();
    let file = Some(file);
    let refused = Config::load(&Sources { file, ..sources() }).unwrap_err();
    assert!(refused.to_string().contains("opus.toml is not TOML"));
    let file = Some("/nowhere/opus.toml".into());
    let refused = Config::load(&Sources { file, ..sources() }).unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("cannot read /nowhere/opus.toml")
    );
}

#[test]
fn ping_is_on_unless_private_or_disabled() {
    let port = |values: &[(&Key, toml::Value)]| of_flags(values).unwrap().0.net.ping_port;
    let any = toml::Value::from(vec!["/ip4/127.0.0.1/tcp/0"]);
    assert_eq!(port(&[]), Some(4_802));
    assert_eq!(port(&[(&keys::PING_PORT, 99.into())]), Some(99));
    assert_eq!(port(&[(&keys::LISTEN, any.clone())]), Some(0));
    assert_eq!(
        port(&[(&keys::LISTEN, any), (&keys::PING_PORT, 99.into())]),
        Some(99)
    );
    assert_eq!(port(&[(&keys::PING, false.into())]), None);
    assert_eq!(
        port(&[(&keys::PSK_FILE, "key".into()), (&keys::PING, true.into())]),
        None
    );
}

#[test]
fn run_off_offers_no_slots() {
    let of = |run: &str| {
        let config = of_flags(&[
            (&keys::APPS_RUN, run.into()),
            (&keys::MARKET_SLOTS, 9.into()),
        ])
        .unwrap()
        .0;
        (config.apps.run, config.market.slots)
    };
    assert_eq!(of("relay"), (RunPolicy::Relay, 9));
    assert_eq!(of("approved"), (RunPolicy::Approved, 9));
    assert_eq!(of("off"), (RunPolicy::Off, 0));
}

#[test]
fn service_ports_are_a_range_or_ephemeral() {
    let of = |first: i64, last: i64| {
        let config = of_flags(&[
            (&keys::APPS_PORT_FIRST, first.into()),
            (&keys::APPS_PORT_LAST, last.into()),
        ]);
        config.map(|(config, _)| config.apps.ports).ok()
    };
    assert_eq!(of(0, 0), Some((0, 0)));
    assert_eq!(of(20_000, 0), Some((20_000, 20_000)));
    assert_eq!(of(20_000, 20_009), Some((20_000, 20_009)));
    assert_eq!((of(0, 9), of(9, 8)), (None, None));
}
