//! The driver's part in a crowd on the test network: samples, dials and disks. Also faults that
//! affect only pieces.

use bytes::Bytes;
use opus_core::Contact;
use opus_relay::{
    Command, Config, CrowdCommand, DiskJob, DiskResult, Event, FrameKind, Header, MemoryDisk,
    PartnerCandidate,
};

use super::{Net, OVERLAY, id};

pub(crate) const FLAG_PIECE: u16 = 8_192;
pub(crate) const FLAG_PARITY: u16 = 16_384;

/// May alter a piece, and returns whether it arrives.
pub(crate) type Tamper = Box<dyn FnMut(&mut PieceInFlight) -> bool>;

pub(crate) struct PieceInFlight {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) header: Header,
    /// The content and the signature.
    pub(crate) body: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct TestDisk {
    pub(crate) records: MemoryDisk,
    pub(crate) writes: usize,
    /// Further writes fail.
    pub(crate) writes_max: Option<usize>,
    /// Whether all reads fail.
    pub(crate) is_damaged: bool,
    pub(crate) failures: usize,
}

impl TestDisk {
    fn run(&mut self, job: DiskJob) -> Option<DiskResult> {
        match job {
            DiskJob::Write { spool, seq, .. } if Some(self.writes) == self.writes_max => {
                self.failures += 1;
                Some(DiskResult::WriteFailed { spool, seq })
            }
            DiskJob::Read { spool, seq } if self.is_damaged => {
                self.failures += 1;
                let bytes = None;
                Some(DiskResult::Read { spool, seq, bytes })
            }
            DiskJob::Write { .. } => {
                self.writes += 1;
                self.records.run(job)
            }
            DiskJob::Read { .. } | DiskJob::Delete { .. } => self.records.run(job),
        }
    }
}

/// A full frame that starts with the number `n`, and differs from its neighbours throughout.
pub(crate) fn full_frame(n: u64) -> Bytes {
    let mut data = vec![n.to_le_bytes()[0] | 0x80; Config::PAYLOAD_MAX];
    data[..8].copy_from_slice(&n.to_le_bytes());
    data.into()
}

impl Net {
    /// Whether `node` lists `peer` as a partner.
    pub(crate) fn has_partner(&self, node: usize, peer: usize) -> bool {
        let status = self.nodes[node].forward.crowd(OVERLAY).unwrap_or_default();
        let mut partners = status.partners.iter();
        partners.any(|partner| partner.peer == id(peer))
    }

    /// Asserts that the sink of `node` has exactly the [`full_frame`]s up to `count`, in order.
    pub(crate) fn assert_whole(&self, node: usize, count: u64) {
        let (numbers, gaps) = (self.numbers(node), self.gaps(node));
        let in_order = (0..).zip(&numbers).take_while(|(n, got)| n == *got).count();
        assert!(
            numbers.iter().copied().eq(0..count) && gaps == 0,
            "node {node}: {} of {count} frames, {in_order} in order, {gaps} gaps",
            numbers.len()
        );

        let mut deliveries = (0..).zip(self.deliveries(node));
        let is_intact = deliveries.all(|(n, got)| got.data == full_frame(n));
        assert!(is_intact, "node {node} has a corrupt frame");
    }

    /// Runs the disk jobs of `node`. Returns whether there were any.
    pub(super) fn run_disk(&mut self, node: usize) -> bool {
        let node = &mut self.nodes[node];
        let mut has_run = false;
        while let Some(job) = node.forward.poll_disk() {
            has_run = true;
            if let Some(result) = node.disk.run(job) {
                node.forward.on_disk(self.now, result);
            }
        }
        has_run
    }

    /// Answers a sample with all nodes, and completes a dial at once.
    pub(super) fn serve_crowd(&mut self, node: usize, event: &Event) {
        if let Event::Hold { contact, .. } = event {
            self.connect(node, contact.id.index() as usize);
        } else if let &Event::Sample { overlay } = event {
            let candidates = (0..self.nodes.len()).map(|member| PartnerCandidate {
                contact: Contact::bare(id(member)),
                rtt: None,
            });
            let command = CrowdCommand::Candidates(candidates.collect());
            self.command(node, Command::Crowd { overlay, command });
        }
    }

    /// The frame as it arrives at `to`, if it does.
    pub(super) fn alter(&mut self, from: usize, to: usize, frame: Bytes) -> Option<Bytes> {
        let Ok(header) = Header::read(&frame) else {
            return Some(frame);
        };

        let is_piece = header.kind == FrameKind::Data && header.flags & FLAG_PIECE != 0;
        let (Some(tamper), true) = (&mut self.tamper, is_piece) else {
            return Some(frame);
        };
        let (head, body) = frame.split_at(60);
        let mut piece = PieceInFlight {
            from,
            to,
            header,
            body: body.to_vec(),
        };
        tamper(&mut piece).then(|| [head, &piece.body].concat().into())
    }
}
