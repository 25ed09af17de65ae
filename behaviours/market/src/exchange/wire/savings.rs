//! Where the holders of a cell's slots would rather be: so that a move into a full cell asks only
//! where somebody would swap.

use std::cmp::Reverse;

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use crate::{Cell, Money};

/// Most cells of [`Savings`].
pub const SAVINGS_MAX: usize = 42;
/// The first step of a saving: a ten-thousandth.
const LEAST: i64 = 100;
/// Steps for each doubling of a saving, as a power of two.
const STEPS: u32 = 3;

/// The cells that holders would rather be in, and how much delay cost that would save them at most:
/// the greatest savings, in steps of an eighth.
///
/// Cells go by a short name. Who could swap by a lesser saving does not try: that costs some delay,
/// and never a slot. *Where this says too much, somebody bids in vain*: when it named all
/// cells, but by 128 places that several share, more than half of the refused bids after a crowd
/// among 3,000 nodes were such moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Savings {
    /// Of the greatest saving first.
    names: [u16; SAVINGS_MAX],
    /// 0: no further cell.
    steps: [u8; SAVINGS_MAX],
}

impl Savings {
    /// Fibonacci hashing: neighbours in number have different names.
    const fn name(cell: Cell) -> u16 {
        (cell.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16
    }

    /// Nobody would save more in `cell`; `None`: nobody would save much, as far as this says.
    pub fn most(&self, cell: Cell) -> Option<Money> {
        let name = Self::name(cell);
        let at = self.names.iter().position(|&known| known == name)?;
        let step = self.steps[at];
        (step > 0).then(|| Self::saving(step))
    }

    /// The first step that is not less than `saved`, which is above 0.
    fn step(saved: Money) -> u8 {
        let doublings = (saved.0 / LEAST).max(1).ilog2();
        let first = u8::try_from(doublings << STEPS).unwrap_or(u8::MAX).max(1);
        let step = (first..u8::MAX).find(|&step| Self::saving(step) >= saved);
        step.unwrap_or(u8::MAX)
    }

    /// From [`LEAST`] on each eighth step is twice as much; the last one is any.
    const fn saving(step: u8) -> Money {
        if step == u8::MAX {
            return Money::MOST;
        }
        let step = step as u32 - 1;
        let eighths = (1 << STEPS) + (step & ((1 << STEPS) - 1)) as i64;
        Money(((LEAST * eighths) << (step >> STEPS)) >> STEPS)
    }

    fn from_steps(greatest: impl Iterator<Item = (u16, u8)>) -> Self {
        let mut savings = Self::default();
        let places = savings.names.iter_mut().zip(&mut savings.steps);
        for ((name, step), known) in places.zip(greatest) {
            (*name, *step) = known;
        }
        savings
    }

    fn iter(&self) -> impl Iterator<Item = (u16, u8)> {
        let all = self.names.into_iter().zip(self.steps);
        all.take_while(|&(_, step)| step > 0)
    }
}

impl FromIterator<(Cell, Money)> for Savings {
    /// Of holders: in which cell one would save how much.
    fn from_iter<T: IntoIterator<Item = (Cell, Money)>>(all: T) -> Self {
        let saved = all.into_iter().filter(|&(_, saved)| saved > Money::ZERO);
        let steps = saved.map(|(cell, saved)| (Self::name(cell), Reverse(Self::step(saved))));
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
            names: [0; SAVINGS_MAX],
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
