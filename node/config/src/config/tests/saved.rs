//! Files and variables as people save them, and the keys of an owner.

use opus_site::Carry;

use super::*;

const CLEAN: &str = "# Café\nsite = \"Hörsaal 1\"\nmdns = false\ncarry = \"own\"\n\
                     deny = [\"203.0.113.0/24\"]\n[limits]\nup = \"8 Mbit/s\"\nconnections = 50\n\
                     [market]\nreserve = 0.5\n";

fn load(bytes: impl AsRef<[u8]>) -> Result<(Config, MergedConfig), String> {
    of_file(bytes, true)
}

fn of_file(bytes: impl AsRef<[u8]>, strict: bool) -> Result<(Config, MergedConfig), String> {
    let file = tempfile::NamedTempFile::new().map_err(|error| error.to_string())?;
    fs::write(&file, bytes).map_err(|error| error.to_string())?;
    let sources = Sources {
        file: Some(file.path().to_owned()),
        strict,
        ..sources()
    };
    let name = file.path().display().to_string();
    Config::load(&sources).map_err(|error| error.to_string().replace(&name, "FILE"))
}

#[test]
fn saved_variants_have_the_same_result() {
    let expected = load(CLEAN).unwrap().0;
    assert_eq!(expected.limits.up_bits_per_s, Some(8_000_000));
    assert_eq!(expected.site.as_deref(), Some("Hörsaal 1"));
    let marked = format!("\u{feff}{}", CLEAN.replace('\n', "\r\n"));
    let mut quotes = ["“", "”"].into_iter().cycle();
    let curly = CLEAN
        .split('"')
        .flat_map(|part| [part, quotes.next().unwrap()]);
    let curly = curly.collect::<String>();
    let texts = [
        marked.clone(),
        CLEAN.replace('\n', "\r"),
        CLEAN.replace(' ', "\u{a0}"),
        CLEAN.replace(" = ", "\u{200b} =\t"),
        curly.trim_end_matches('“').to_owned(),
        CLEAN
            .replace("50", "\"50\"")
            .replace("0.5", "'0.5'")
            .replace("false", "\"No\""),
        CLEAN.to_uppercase().replace("HÖRSAAL", "Hörsaal"),
        CLEAN.replace("[\"203.0.113.0/24\"]", "\"203.0.113.0/24\""),
    ];
    let encodings: [Vec<u8>; 4] = [
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        CLEAN.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        CLEAN
            .chars()
            .map(|letter| u8::try_from(letter).unwrap())
            .collect(),
    ];
    for bytes in texts.map(String::into_bytes).into_iter().chain(encodings) {
        let shown = String::from_utf8_lossy(&bytes);
        assert_eq!(load(&bytes).map(|it| it.0), Ok(expected.clone()), "{shown}");
    }
}

#[test]
fn accepts_spellings_with_one_meaning() {
    for (key, usual, others) in [
        (keys::PROFILE.key, "home", &["HOME", " Home "][..]),
        (keys::DRAIN_MS.key, "1200", &["1200.00", "1 200", "1_200"]),
        (keys::MDNS.key, "false", &["No", "0", "disabled"]),
        (keys::KADEMLIA.key, "off", &["FALSE", "no"]),
        (keys::LOG_FILTER.key, "warn", &["WARNING"]),
    ] {
        let value = |text| {
            load(format!("{key} = {text:?}"))
                .unwrap()
                .1
                .value(&key)
                .cloned()
        };
        assert!(value(usual).is_some());
        for other in others {
            assert_eq!(value(other), value(usual), "{other}");
        }
    }
    for ambiguous in ["1.000", "1,000", "1 2"] {
        assert!(load(format!("drain_ms = {ambiguous:?}")).is_err());
    }
}

#[test]
fn site_keeps_the_joiners_of_its_script() {
    let site = |text: &str| load(format!("site = \"{text}\"")).unwrap().0.site.unwrap();
    assert_eq!(site("کتاب\u{200c}خانه"), "کتاب\u{200c}خانه");
    assert_eq!(site("lab\u{200d}"), "lab");
}

#[test]
fn errors_name_file_line_and_cause() {
    for (text, line, cause) in [
        ("\r\r[limits]\rup = 10 Mbit/s", 4, "put text in quotes"),
        ("\n[limits]\nup = \"10 mb/s\"", 3, "bits or bytes"),
        ("[limits]\nmonth = \"1,5 TB\"", 2, "ambiguous"),
        ("limits.disk = 0", 1, "minimum of 64 KiB"),
        ("mdns = true\nMDNS = false", 2, "line 1 sets this key too"),
        ("deny = [\n\"11.0.0.1\",\n\"bob\",\n]", 3, "\"bob\""),
        ("[limits]\ncarry = \"own\"", 2, "move the line above"),
        ("up = \"1 Mbit/s\"", 1, "did you mean limits.up?"),
        ("carry = nothing", 1, "line 1: the value is neither"),
        ("limits.up = 0", 1, "\"none\" for no limit, or set carry"),
        ("data_dir = 'C:\\Users\\x'", 1, "is a Windows path"),
        ("\"x\\u001b[31m\" = 1", 1, "unknown key x\\u{1b}[31m"),
        ("mdns: true", 1, "key = value"),
        ("\n\nlisten = []", 3, "at least one address"),
        ("log.filter = \"inof\"", 1, "not a log level"),
    ] {
        let error = load(text).unwrap_err();
        let names_all = error.contains("FILE") && error.contains(&format!("line {line}"));
        assert!(names_all && error.contains(cause), "{text:?}: {error}");
    }
}

#[test]
fn settings_of_the_first_release_are_ignored_with_a_warning() {
    let (defaults, _) = Config::load(&sources()).unwrap();
    for (key, text) in [
        (keys::LIMITS_UP.key, "0 Mbit/s"),
        (keys::LIMITS_DOWN.key, "5"),
        (keys::LIMITS_MONTH.key, "0 GiB"),
        (keys::LIMITS_MEMORY.key, "512"),
        (keys::LIMITS_DISK.key, "1 kB"),
        (keys::LOG_FILTER.key, "verbose"),
        (keys::LOG_FILTER.key, "info,mine"),
    ] {
        let of_variable = of_variables(&[(&key.variable(), text)]);
        let of_flag = of_flags(&[(&key, text.into())]);
        let of_file = of_file(format!("{key} = {text:?}"), false);
        for (config, merged) in [of_variable.unwrap(), of_flag.unwrap(), of_file.unwrap()] {
            assert_eq!(config, defaults, "{key} = {text}");
            assert!(merged.warnings[0].starts_with(&format!("ignoring {key} (")));
        }
    }
    for text in [
        "limits.disk = 0",
        "Ping-Port = 'x'",
        "PING = false\nping = true",
    ] {
        let (config, merged) = of_file(text, false).unwrap();
        assert_eq!((&config, merged.warnings.len()), (&defaults, 1), "{text}");
    }
    let twice = "listen = ['/ip4/127.0.0.1/tcp/7', '/ip4/127.0.0.1/tcp/7']";
    assert_eq!(load(twice).unwrap().0.net.listen.len(), 1);
    assert!(of_file("limits.up = 'fast'", false).is_err());
}

#[test]
fn unexpanded_paths_are_expanded_or_rejected() {
    let config = of_variables(&[
        ("OPUS_DATA_DIR", "~/opus"),
        ("OPUS_PROFILE", "\"Server\"\r"),
    ]);
    let (config, _) = config.unwrap();
    assert_eq!(config.data_dir, Path::new("/home/a/opus"));
    assert_eq!(config.profile, Profile::Server);
    for path in [
        "\"/x\"", "'x'", "x\r", "/x ", "/x:/y", "$HOME/x", "%h/x", "~bob/x",
    ] {
        let error = of_variables(&[("OPUS_DATA_DIR", path)]).unwrap_err();
        assert!(
            error.to_string().contains("OPUS_DATA_DIR"),
            "{path:?}: {error}"
        );
        for key in [keys::SOCKET, keys::PSK_FILE, keys::APPS_HOST] {
            let (_, merged) = of_variables(&[(&key.variable(), path)]).unwrap();
            assert_eq!(merged.get(&key), Some(path.into()));
            assert!(merged.warnings[0].starts_with(key.name), "{path:?}");
        }
    }
    let mut service = sources();
    service.directories.service_state = Some("/var/lib/opus\r".into());
    let error = Config::load(&service).unwrap_err().to_string();
    assert!(
        error.contains("STATE_DIRECTORY") && error.contains("line end"),
        "{error}"
    );
}

#[test]
fn existing_directory_may_have_any_name() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("one:two");
    fs::create_dir(&dir).unwrap();
    let (config, _) = of_variables(&[("OPUS_DATA_DIR", dir.to_str().unwrap())]).unwrap();
    assert_eq!(config.socket, dir.join("run/main.sock"));
}

#[test]
fn new_path_may_contain_a_time_of_day() {
    for name in ["OPUS_DATA_DIR", "OPUS_SOCKET"] {
        let is_clean =
            |path| of_variables(&[(name, path)]).is_ok_and(|it| it.1.warnings.is_empty());
        assert!(is_clean("run-12:00") && !is_clean("run1:run2"));
    }
}

#[test]
fn settings_without_effect_cause_a_warning() {
    let digest = "0".repeat(64);
    let text = format!("[apps]\nrun = 'approved'\napproved = '/no/such/program={digest}'");
    let warnings = load(text).unwrap().1.warnings;
    assert!(warnings[0].contains("/no/such/program does not exist"));
    let error = load("metrics_allow = ['10.0.0.1']").unwrap_err();
    assert!(error.contains("metrics_allow has no effect"), "{error}");
}

#[test]
fn carry_follows_apps_run_unless_set() {
    let carry = |text| load(text).unwrap().0.carry.policy;
    assert_eq!(carry(""), Carry::All);
    assert_eq!(carry("apps.run = \"off\""), Carry::Attached);
    assert_eq!(carry("apps.run = \"off\"\ncarry = \"all\""), Carry::All);
    let owners = load(format!("carry_owners = [\"{}\"]", "A".repeat(52)));
    assert_eq!(owners.unwrap().0.carry.owners, Some([[0; 32]].into()));
}

#[test]
fn none_removes_a_limit_of_the_profile() {
    let limits = load("[limits]\nup = \"none\"\nmemory = \"None\"")
        .unwrap()
        .0
        .limits;
    assert_eq!(limits.up_bits_per_s, None);
    assert_eq!(limits.memory_bytes, u64::MAX);
    assert!(limits.from_profile.down && !limits.from_profile.up);
}

#[test]
fn metrics_are_on_off_or_at_an_address() {
    let metrics = |text| load(text).map(|it| it.0.frontends.metrics);
    assert_eq!(metrics(""), Ok(Metrics::Default));
    assert_eq!(metrics("metrics = false"), Ok(Metrics::Off));
    let open = "metrics = \"0.0.0.0:9\"\nmetrics_allow = [\"10.0.0.0/8\"]";
    assert_eq!(metrics(open), Ok(Metrics::At("0.0.0.0:9".parse().unwrap())));
    let closed = metrics("metrics = \"0.0.0.0:9\"").unwrap_err();
    assert!(closed.contains("metrics_allow"), "{closed}");
}

#[test]
fn rust_log_is_the_weakest_filter() {
    let filter = |values| of_variables(values).unwrap().0.log.filter;
    assert_eq!(filter(&[("RUST_LOG", "other=debug")]), "info,other=debug");
    assert_eq!(filter(&[("RUST_LOG", "inof")]), "info");
    assert_eq!(
        filter(&[("RUST_LOG", "warn"), ("OPUS_LOG_FILTER", "")]),
        "warn"
    );
    assert_eq!(
        filter(&[("RUST_LOG", "debug"), ("OPUS_LOG_FILTER", "WARN")]),
        "warn"
    );
}

#[test]
fn manual_names_every_key() {
    let manual = include_str!("../../../../../docs/reference/settings.md");
    for key in keys::KEYS {
        let name = format!("`{}`", key.name);
        let mut rows = manual.lines().filter_map(|line| line.strip_prefix("| "));
        let row = rows.find(|row| {
            row.split('|').next().unwrap().contains(&name)
                && row.contains(" | live |") == key.is_live
        });
        assert!(row.is_some(), "{name}");
    }
}
