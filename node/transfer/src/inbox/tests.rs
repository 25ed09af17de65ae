//! Interruptions of the last steps, which are too short for a test with processes to hit.

use super::*;
use crate::SentItem;

const SUBJECT: Digest = Digest([1; 32]);

/// The folder `work` with many small files, and a target beside it.
struct Folders {
    source: LocalTree,
    temp: tempfile::TempDir,
}

impl Folders {
    fn new() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let work = temp.path().join("work");
        fs::create_dir(&work).unwrap();
        for number in 10..50 {
            fs::write(work.join(number.to_string()), [number; 3]).unwrap();
        }

        let source = LocalTree::of_sender(vec![SentItem::Path(work)]).unwrap();
        Self { source, temp }
    }

    /// Lists the source again.
    fn relist(&mut self) {
        let work = SentItem::Path(self.temp.path().join("work"));
        self.source = LocalTree::of_sender(vec![work]).unwrap();
    }

    fn copy(&self, name: &str) -> PathBuf {
        self.temp.path().join("in/work").join(name)
    }

    /// Returns an inbox that is ready to place its files.
    fn filled(&mut self, is_update: bool) -> Result<Inbox, TransferError> {
        let path = self.temp.path().join("in");
        let offer = Offer::of(self.source.manifest(), Vec::new());
        let target = InboxTarget::survey(path, SUBJECT, &offer, is_update)?;
        let (mut inbox, inventory) = Inbox::open(target, self.source.manifest().clone())?;

        for number in (0..inventory.len()).filter(|&number| !inventory[number].1) {
            inbox.write_piece(number, &self.source.read_piece(number)?)?;
        }
        assert!(inbox.seal()?.wait().is_ok());
        Ok(inbox)
    }

    /// Places all files but the last 20, as a `receive` does that is killed then.
    fn interrupt_placing(&mut self) {
        let mut inbox = self.filled(false).unwrap();
        inbox.stage.remove_file(inbox.staged_name(21)).unwrap();
        assert!(inbox.place().is_err());
        assert!(self.copy("29").exists() && !self.copy("30").exists());
    }
}

#[test]
fn interrupted_placing_continues_without_an_update() {
    let mut folders = Folders::new();
    folders.interrupt_placing();

    let mut inbox = folders.filled(false).unwrap();
    inbox.place().unwrap();
    inbox.remove_stage();
    for number in 10..50 {
        assert_eq!(
            fs::read(folders.copy(&number.to_string())).unwrap(),
            [number; 3]
        );
    }
    assert!(matches!(
        folders.filled(false),
        Err(TransferError::Exists(_))
    ));
}

#[test]
fn continued_placing_replaces_no_file_of_the_user() {
    let mut folders = Folders::new();
    folders.interrupt_placing();
    fs::write(folders.copy("12"), "own").unwrap();

    let placed = folders.filled(false).unwrap().place();
    assert!(matches!(placed, Err(TransferError::Exists(_))));
    assert_eq!(fs::read(folders.copy("12")).unwrap(), b"own");
}

#[test]
fn name_that_appears_during_the_transfer_stays() {
    let mut folders = Folders::new();
    let mut inbox = folders.filled(false).unwrap();
    assert!(matches!(
        folders.filled(false),
        Err(TransferError::Locked(_))
    ));
    fs::create_dir(folders.copy("")).unwrap();

    assert!(matches!(inbox.place(), Err(TransferError::Exists(_))));
    drop(inbox);
    assert!(matches!(
        folders.filled(false),
        Err(TransferError::Exists(_))
    ));
}

#[test]
fn kept_file_that_changes_fails_an_update() {
    let mut folders = Folders::new();
    folders.filled(false).unwrap().place().unwrap();
    let mut inbox = folders.filled(true).unwrap();

    fs::write(folders.copy("12"), "changed").unwrap();
    assert!(matches!(inbox.place(), Err(TransferError::Changed(_))));
}

#[test]
fn another_version_does_not_continue_an_interrupted_placing() {
    let mut folders = Folders::new();
    folders.interrupt_placing();
    fs::remove_file(folders.temp.path().join("work/12")).unwrap();
    folders.relist();
    assert!(matches!(
        folders.filled(false),
        Err(TransferError::Exists(_))
    ));
}

#[test]
fn update_handles_hard_links_and_sockets_in_the_earlier_copy() {
    let mut folders = Folders::new();
    for (name, seconds) in [("10", 10), ("11", 11), ("12", 12)] {
        let file = File::create(folders.temp.path().join("work").join(name)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds))
            .unwrap();
    }
    folders.relist();
    fs::create_dir_all(folders.copy("")).unwrap();
    fs::write(folders.copy("10"), "").unwrap();
    for name in ["11", "12"] {
        fs::hard_link(folders.copy("10"), folders.copy(name)).unwrap();
    }
    drop(std::os::unix::net::UnixListener::bind(folders.copy("13")).unwrap());

    folders.filled(true).unwrap().place().unwrap();
    assert_eq!(fs::read(folders.copy("13")).unwrap(), [13; 3]);
}
