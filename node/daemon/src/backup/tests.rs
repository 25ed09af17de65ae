//! Backups of made-up directories.

use std::fs;

use opus_keys::{Key, sys};
use tempfile::TempDir;

use super::{archive::ArchiveWriter, *};

fn save(header: &BackupHeader, root: &Path) -> BackupSummary {
    let file = root.join("backup");
    let staged = opus_keys::StagedFile::create(&file).unwrap();
    let summary = pack(header, &[], staged.file(), &file).unwrap();
    staged.persist().unwrap();
    summary
}

fn places(root: &Path, user: &str) -> NodePlaces {
    let home = root.join(user);
    NodePlaces {
        config_dir: home.join("config"),
        key_dir: home.join("config"),
        data_dir: home.join("data"),
        home: Some(home),
    }
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// The node of the user `old`, and its backup in the file `backup`.
fn backed_up() -> (TempDir, BackupHeader) {
    let root = tempfile::tempdir().unwrap();
    let (old, psk) = (
        places(root.path(), "old"),
        root.path().join("elsewhere/psk"),
    );
    let settings = format!(
        "# ours\npsk_file = {psk:?}\nticket_file = {:?}\n",
        old.config_dir.join("joined.ticket")
    );

    write(&old.config_dir.join("joined.toml"), &settings);
    write(&old.key_dir.join("network.key"), "key");
    write(&psk, "shared");
    for name in [
        "member-1",
        "content/ab/piece",
        "lock",
        "specs.new",
        "apps/1/log",
    ] {
        write(&old.data_dir.join(name), name);
    }
    Key::create(&old.data_dir.join("identity.key")).unwrap();

    let header = BackupHeader {
        network: "main".to_owned(),
        peer: "peer".to_owned(),
        created_s: 1,
        places: old,
        external: vec![psk],
        stores: Vec::new(),
        other_key_dir: None,
    };
    save(&header, root.path());
    (root, header)
}

fn restore(root: &TempDir, user: &str, mode: RestoreMode) -> Result<Vec<PathBuf>, BackupError> {
    VerifiedBackup::open(&root.path().join("backup"))?.restore(&places(root.path(), user), mode)
}

fn files_below(dir: &Path) -> Vec<String> {
    let entries = walkdir::WalkDir::new(dir)
        .sort_by_file_name()
        .into_iter()
        .flatten();
    let files = entries.filter(|entry| entry.file_type().is_file());
    files
        .map(|file| file.path().strip_prefix(dir).unwrap().display().to_string())
        .collect()
}

#[test]
fn another_user_gets_lasting_files_with_new_paths() {
    let (root, _) = backed_up();
    assert!(
        restore(&root, "new", RestoreMode::Careful)
            .unwrap()
            .is_empty()
    );

    let new = root.path().join("new");
    let expected = "config/external-1-psk config/joined.toml config/network.key \
                    data/content/ab/piece data/identity.key data/lock data/member-1 data/restored";
    assert_eq!(files_below(&new).join(" "), expected);

    let (psk, ticket) = (
        new.join("config/external-1-psk"),
        new.join("config/joined.ticket"),
    );
    let settings = fs::read_to_string(new.join("config/joined.toml")).unwrap();
    assert_eq!(
        settings,
        format!("# ours\npsk_file = {psk:?}\nticket_file = {ticket:?}\n")
    );
    for secret in [
        root.path().join("backup"),
        psk,
        new.join("config/network.key"),
    ] {
        assert_eq!(sys::mode(&fs::metadata(secret).unwrap()) & 0o077, 0);
    }
}

#[test]
fn any_cut_or_changed_byte_is_refused() {
    let (root, _) = backed_up();
    let path = root.path().join("backup");
    let whole = fs::read(&path).unwrap();

    for at in 0..whole.len() {
        let mut changed = whole.clone();
        changed[at] ^= 1;
        for bytes in [&whole[..at], &changed] {
            fs::write(&path, bytes).unwrap();
            restore(&root, "new", RestoreMode::Forced).unwrap_err();
        }
    }
    fs::write(&path, [&whole[..], b"more"].concat()).unwrap();
    restore(&root, "new", RestoreMode::Forced).unwrap_err();
    assert!(!root.path().join("new").exists());
}

#[test]
fn entry_outside_its_directory_is_refused() {
    let (root, header) = backed_up();
    let json = serde_json::to_vec(&header).unwrap();

    for (name, is_valid) in [
        ("data/specs", true),
        ("data/../x", false),
        ("data//x", false),
        ("config/a/b", false),
        ("keys/x", false),
        ("x", false),
    ] {
        let path = root.path().join("backup");
        let mut writer = ArchiveWriter::new(fs::File::create(&path).unwrap()).unwrap();
        for entry in ["header", "data/identity.key", name] {
            writer.add(entry, json.len() as u64, &json[..]).unwrap();
        }
        writer.finish().unwrap();
        assert_eq!(VerifiedBackup::open(&path).is_ok(), is_valid, "{name}");
    }
}

#[test]
fn other_node_is_replaced_only_by_force_and_kept() {
    let (root, _) = backed_up();
    let other = places(root.path(), "other");
    write(&other.data_dir.join("identity.key"), "another");

    let refused = restore(&root, "other", RestoreMode::Careful);
    assert!(
        matches!(refused, Err(BackupError::OtherKey(_))),
        "{refused:?}"
    );
    assert_eq!(
        files_below(&root.path().join("other")),
        ["data/identity.key"]
    );

    let replaced = restore(&root, "other", RestoreMode::Forced).unwrap();
    assert_eq!(
        fs::read_to_string(replaced[0].join("identity.key")).unwrap(),
        "another"
    );
}

#[test]
fn same_node_keeps_its_later_expulsions() {
    let (root, header) = backed_up();
    let membership = header.places.data_dir.join("member-1");
    write(&membership, "later");

    restore(&root, "old", RestoreMode::Careful).unwrap();
    assert_eq!(fs::read_to_string(membership).unwrap(), "later");
}

#[test]
fn repeated_restore_keeps_later_expulsions_too() {
    let (root, header) = backed_up();
    let files = ["member-1", "roster-1"].map(|name| header.places.data_dir.join(name));
    for file in &files {
        write(file, "later");
    }

    for _ in 0..2 {
        restore(&root, "old", RestoreMode::Careful).unwrap();
    }
    assert_eq!(files.map(|file| fs::read(file).unwrap()), [b"later"; 2]);
}

#[test]
fn all_settings_apply_after_a_restore() {
    let (root, mut header) = backed_up();
    let own = "data_dir = '~/data'\n[limits]\nup = '1 Mbit/s'\ndisk = '1 GB'\n";
    write(&header.places.config_dir.join("opus.toml"), own);
    header.external.push(root.path().join("my.conf"));
    write(&header.external[1], "limits.disk = '123 MB'");
    save(&header, root.path());

    restore(&root, "new", RestoreMode::Careful).unwrap();
    let new = places(root.path(), "new");
    let restored = settings::parse(&fs::read(new.config_dir.join("opus.toml")).unwrap()).unwrap();
    assert_eq!(restored["data_dir"].as_str(), new.data_dir.to_str());
    assert_eq!(restored["limits"]["up"].as_str(), Some("1 Mbit/s"));
    assert_eq!(restored["limits"]["disk"].as_str(), Some("123 MB"));
}

#[test]
fn move_keeps_present_settings_and_takes_no_keys() {
    let (root, header) = backed_up();
    write(&header.places.config_dir.join("opus.toml"), "site = 'home'");
    write(&header.places.config_dir.join("second.key"), "secret");
    save(&header, root.path());
    let dir = places(root.path(), "service").config_dir;
    write(&dir.join("opus.toml"), "carry = 'own'");

    restore(&root, "service", RestoreMode::Move).unwrap();
    let merged = settings::parse(&fs::read(dir.join("opus.toml")).unwrap()).unwrap();
    assert_eq!(merged.keys().collect::<Vec<_>>(), ["carry", "site"]);
    assert!(!dir.join("second.key").exists() && !dir.join("network.key").exists());
}

#[test]
fn invitation_of_another_network_stays_without_force() {
    let (root, _) = backed_up();
    let joined = places(root.path(), "new").config_dir.join("joined.toml");
    write(&joined, "network = 'work'");

    let refused = restore(&root, "new", RestoreMode::Careful);
    assert!(matches!(refused, Err(BackupError::OtherNetwork(path)) if path == joined));
}

#[test]
fn backup_takes_missing_keys_from_the_caller_of_sudo() {
    let (root, mut header) = backed_up();
    write(&root.path().join("caller/owner.key"), "key");
    header.other_key_dir = Some(root.path().join("caller"));

    let summary = save(&header, root.path());
    assert_eq!(summary.keys, KEY_FILES);
}
