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
    let texts = [
        marked.clone(),
        CLEAN.replace('\n', "\r"),
        CLEAN.replace("l 1", "l\u{a0}1").replace("8 M", "8\u{a0}M"),
        CLEAN
            .replace("Café", "“Café”\u{a0}\u{200b}")
            .replace(" = ", " =\t"),
        CLEAN
            .replace("50", "\"50\"")
            .replace("0.5", "'0.5'")
            .replace("false", "\"No\""),
        CLEAN
            .to_uppercase()
            .replace("HÖRSAAL", "Hörsaal")
            .replace("FALSE", "false"),
        CLEAN.replace("[\"203.0.113.0/24\"]", "\"203.0.113.0/24\""),
    ];
    let encodings: [Vec<u8>; 2] = [
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for bytes in texts.map(String::into_bytes).into_iter().chain(encodings) {
        let shown = String::from_utf8_lossy(&bytes);
        assert_eq!(load(&bytes).map(|it| it.0), Ok(expected.clone()), "{shown}");
    }
}

#[test]
fn other_encodings_are_refused_with_line_and_remedy() {
    let unmarked: Vec<u8> = CLEAN.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [&unmarked[..], b"# Caf\xe9"] {
        let error = load(bytes).unwrap_err();
        for part in ["FILE", "line 1", "save the file as UTF-8"] {
            assert!(error.contains(part), "{error}");
        }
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
fn pasted_syntax_is_refused_with_what_to_change() {
    for (text, remedy) in [
        ("site = “Hall 1”", "curly quotes such as “"),
        ("site = \"Hall 1”", "curly quotes such as ”"),
        ("deny = [‘203.0.113.0/24’]", "curly quotes such as ‘"),
        ("mdns\u{a0}=\u{a0}false", "space U+00A0"),
        ("\u{a0}\u{a0}mdns = false", "space U+00A0"),
        ("mdns = false\u{202f}", "space U+202F"),
        ("\u{a0}", "space U+00A0"),
        ("mdns\u{200b} = false", "invisible character U+200B"),
        ("\u{feff}[limits]", "invisible character U+FEFF"),
        ("mdns = False", "in lower case"),
        ("mdns = TRUE # “on”", "in lower case"),
        (r#"data_dir = "C:\Users\x""#, "Windows path"),
        (r"data_dir = C:\opus", "Windows path"),
    ] {
        let file = format!("\u{feff}# Settings\r\n{text}\r\n");
        let error = of_file(file, false).unwrap_err();
        assert!(error.starts_with("FILE is not TOML: line 2: "), "{error}");
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
fn invalid_value_is_refused_from_every_source() {
    for (key, text, cause) in [
        (keys::LIMITS_UP.key, "0 Mbit/s", "below the minimum"),
        (keys::LIMITS_DOWN.key, "5", "below the minimum"),
        (keys::LIMITS_MONTH.key, "0 GiB", "below the minimum"),
        (keys::LIMITS_MEMORY.key, "512", "below the minimum"),
        (keys::LIMITS_DISK.key, "1 kB", "below the minimum"),
        (keys::LOG_FILTER.key, "verbose", "verbose"),
        (keys::LOG_FILTER.key, "info,mine", "mine"),
    ] {
        for error in [
            of_variables(&[(&key.variable(), text)])
                .unwrap_err()
                .to_string(),
            of_flags(&[(&key, text.into())]).unwrap_err().to_string(),
            of_file(format!("{key} = {text:?}"), false).unwrap_err(),
        ] {
            assert!(
                error.starts_with(key.name) && error.contains(cause),
                "{error}"
            );
        }
    }
}

#[test]
fn other_spelling_of_a_key_is_checked_like_the_usual_one() {
    for (text, cause) in [
        ("Ping-Port = 'x'", "\"x\" is invalid"),
        ("PING = false\nping = true", "line 2): line 1 sets this key"),
    ] {
        let error = of_file(text, false).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn repeated_address_counts_once() {
    let twice = "listen = ['/ip4/127.0.0.1/tcp/7', '/ip4/127.0.0.1/tcp/7']";
    assert_eq!(load(twice).unwrap().0.net.listen.len(), 1);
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
        for key in [
            keys::DATA_DIR,
            keys::SOCKET,
            keys::PSK_FILE,
            keys::APPS_HOST,
        ] {
            let error = of_variables(&[(&key.variable(), path)]).unwrap_err();
            assert!(
                error.to_string().contains(&key.variable()),
                "{path:?}: {error}"
            );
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
