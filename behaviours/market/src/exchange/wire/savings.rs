//! The cells that a cell's holders would prefer. A bidder uses them to request a move into a full
//! cell only if a swap is likely.

use std::cmp::Reverse;

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use crate::{Cell, Money};

/// Maximum number of cells in [`Savings`].
pub const SAVINGS_MAX: usize = 42;
/// The smallest saving: one ten-thousandth.
const SAVING_MIN: i64 = 100;
/// Steps for each doubling of a saving, as a power of two.
const STEPS: u32 = 3;

/// The cells that holders would prefer, each with the maximum delay cost saved. Only the largest
/// savings are listed, rounded up to steps of an eighth.
///
/// Cells are identified by a 16-bit hash. An omitted saving prevents a swap, which costs some delay
/// but never a slot. A false entry causes a useless bid, so the hash must rarely collide: with 128
/// shared buckets, such moves make up more than half of the refused bids after a flash crowd among
/// 3,000 nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Savings {
    /// Cell hashes, largest saving first.
    hashes: [u16; SAVINGS_MAX],
    /// The encoded savings; 0 ends the list.
    steps: [u8; SAVINGS_MAX],
}

impl Savings {
    /// Fibonacci hashing, which separates consecutive IDs.
    const fn hash(cell: Cell) -> u16 {
        (cell.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16
    }

    /// An upper bound of the saving of any holder in `cell`. `None` if the cell is not listed.
    pub fn max_in(&self, cell: Cell) -> Option<Money> {
        let name = Self::hash(cell);
        let at = self.hashes.iter().position(|&known| known == name)?;
        let step = self.steps[at];
        (step > 0).then(|| Self::saving(step))
    }

    /// The lowest step that is at least `saved`, which must be positive.
    fn step(saved: Money) -> u8 {
        let doublings = (saved.0 / SAVING_MIN).max(1).ilog2();
        let first = u8::try_from(doublings << STEPS).unwrap_or(u8::MAX).max(1);
        let step = (first..u8::MAX).find(|&step| Self::saving(step) >= saved);
        step.unwrap_or(u8::MAX)
    }

    /// Decodes a step. The saving starts at [`SAVING_MIN`] and doubles every eight steps; the last
    /// step is unbounded.
    const fn saving(step: u8) -> Money {
        if step == u8::MAX {
            return Money::MOST;
        }
        let step = step as u32 - 1;
        let eighths = (1 << STEPS) + (step & ((1 << STEPS) - 1)) as i64;
        Money(((SAVING_MIN * eighths) << (step >> STEPS)) >> STEPS)
    }

    fn from_steps(greatest: impl Iterator<Item = (u16, u8)>) -> Self {
        let mut savings = Self::default();
        let places = savings.hashes.iter_mut().zip(&mut savings.steps);
        for ((name, step), known) in places.zip(greatest) {
            (*name, *step) = known;
        }
        savings
    }

    fn iter(&self) -> impl Iterator<Item = (u16, u8)> {
        let all = self.hashes.into_iter().zip(self.steps);
        all.take_while(|&(_, step)| step > 0)
    }
}

impl FromIterator<(Cell, Money)> for Savings {
    /// Collects the savings of individual holders.
    fn from_iter<T: IntoIterator<Item = (Cell, Money)>>(all: T) -> Self {
        let saved = all.into_iter().filter(|&(_, saved)| saved > Money::ZERO);
        let steps = saved.map(|(cell, saved)| (Self::hash(cell), Reverse(Self::step(saved))));
        let mut steps: Vec<_> = steps.collect();
        steps.sort_unstable();
        steps.dedup_by_key(|&mut (name, _)| name);
        steps.sort_unstable_by_key(|&(name, step)| (step, name));
        Self::from_steps(steps.into_iter().map(|(name, Reverse(step))| (name, step)))
    }
}

impl Default for Savings {
    fn default() -> Self {
        Self {
            hashes: [0; SAVINGS_MAX],
            steps: [0; SAVINGS_MAX],
        }
    }
}

impl Pack for Savings {
    fn pack(&self, to: &mut Writer) {
        for (name, step) in self.iter() {
            to.raw(&[step]);
            to.raw(&name.to_be_bytes());
        }
        to.raw(&[0]);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut steps = Vec::new();
        loop {
            match from.byte()? {
                0 => return Ok(Self::from_steps(steps.into_iter())),
                _ if steps.len() == SAVINGS_MAX => {
                    return Err(Malformed::Invalid("too many savings"));
                }
                step => steps.push((u16::from_be_bytes([from.byte()?, from.byte()?]), step)),
            }
        }
    }
}
