//! Reads and builds the files of a stopped node, for its backup and its restore. All calls block.

use std::io;

use bytes::Bytes;
use openraft::impls::leader_id_adv::LeaderId;
use opus_apps::StateTable;
use opus_core::NodeId;
use opus_ipc::message::state::{StateEntry, StatePage};

use super::{
    Disk, JournalRecord, PAGE_ROWS_MAX, Purpose, ROWS, Scan, Summary, apply::digest_of, damaged,
    export_page, io_error, view::pack,
};
use crate::{
    command::Settings,
    environment::{StoreFile, lock},
    key::{EntryKey, RowRange},
    raft::{CopyId, LogId, LogIdForm, MembershipForm},
};

/// The lost copy has used revisions after its backup, which no condition may match again. So may
/// an earlier restore, which is why the backup's age counts too.
const REVISIONS_SKIPPED: u64 = 1 << 32;
const REVISIONS_PER_S: u64 = 1 << 10;

/// The pages of an export.
#[derive(Debug)]
pub struct StoppedExport(Scan);

/// A new file, whose copy is the only voter of its group.
#[derive(Debug)]
pub struct RestoredCopy {
    disk: std::sync::Arc<Disk>,
    summary: Summary,
}

impl StoppedExport {
    pub fn open(file: StoreFile) -> io::Result<Self> {
        let file = StoreFile {
            birth: None,
            ..file
        };
        let disk = Disk::open_as(0, None, file, Purpose::Export)?;
        Scan::open(&disk, RowRange::entries()).map(Self)
    }

    /// `cursor`: `next` of the previous page.
    pub fn page(&self, cursor: Option<Bytes>) -> io::Result<StatePage> {
        let totals = &self.0.summary.totals;
        let settings = totals.settings.as_ref();
        let settings = settings.ok_or_else(|| damaged("its copy is empty"))?;
        let found = self.0.page(&cursor.unwrap_or_default(), PAGE_ROWS_MAX)?;
        let found = found.map_err(|fault| io::Error::other(fault.msg))?;

        let mut page = export_page(&found.rows);
        (page.generation, page.rev) = (settings.generation, totals.rev);
        page.bytes_max = settings.bytes_max;
        page.next = found.next;
        Ok(page)
    }
}

impl RestoredCopy {
    /// `file` is empty, `id` a random number, and `rev` and `age_s` are those of the export.
    pub fn begin(
        file: StoreFile,
        id: CopyId,
        host: NodeId,
        table: &StateTable,
        (rev, age_s): (u64, u32),
    ) -> io::Result<Self> {
        let first = LogIdForm::from(LogId::new(
            LeaderId {
                term: 0,
                node_id: id,
            },
            0,
        ));
        let mut summary = Summary {
            applied: Some(first),
            membership: Some((first, MembershipForm::alone(id, host))),
            ..Summary::default()
        };
        summary.totals.rev =
            rev.saturating_add(REVISIONS_SKIPPED + REVISIONS_PER_S * u64::from(age_s));
        summary.totals.configure(Settings::new(table, 1));

        let disk = Disk::open_as(id, None, file, Purpose::Serve)?;
        Ok(Self { disk, summary })
    }

    pub fn add(&mut self, entries: Vec<StateEntry>) -> io::Result<()> {
        let summary = &mut self.summary;
        self.disk.change(|writing| {
            let mut rows = writing.open_table(ROWS).map_err(io_error)?;
            for entry in entries {
                let key = EntryKey {
                    bucket: entry.bucket,
                    name: entry.key,
                };
                let row = key.row();
                let sealed = pack(&row, summary.totals.rev, &entry.value);
                rows.insert(&row[..], &sealed[..]).map_err(io_error)?;

                summary.totals.replace(&key, None, Some(entry.value.len()));
                summary.digest = summary.digest.wrapping_add(digest_of(&row, Some(&sealed)));
            }
            Ok(())
        })
    }

    pub fn finish(self) -> io::Result<()> {
        if let Some(first) = self.summary.applied {
            lock(&self.disk.log).repeat(&JournalRecord::Purged(first));
        }
        self.disk.rows_mut().summary = self.summary;
        self.disk.settle()
    }
}
