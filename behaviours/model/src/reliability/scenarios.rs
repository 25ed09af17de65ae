//! Enumerates or samples the scenarios of a reduced network, one block at a time.

use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::{
    arrivals::{Arrivals, BLOCK, Block, Hop, Topology},
    reduce::Reduced,
};

/// Scenarios of a block.
pub(super) const BLOCK_SCENARIOS: usize = 64 * BLOCK;

/// Number of variables whose states fill exactly one block.
const BLOCK_VARIABLES: usize = BLOCK_SCENARIOS.ilog2() as usize;

/// For each variable, the scenarios of a block in which their stratum fixes it as up or down.
#[derive(Debug, Default)]
pub(super) struct Fixed {
    pub(super) up: Vec<Block>,
    pub(super) down: Vec<Block>,
}

/// A reduced network prepared for [`Arrivals`].
#[derive(Debug)]
pub(super) struct Scenarios<'a> {
    reduced: &'a Reduced,
    hops: Vec<Vec<Hop>>,
    remaining_ms: Vec<f64>,
    arrivals: Arrivals,
    /// For each segment: in which scenarios of the block it is up.
    up: Vec<Block>,
}

impl<'a> Scenarios<'a> {
    pub(super) fn new(reduced: &'a Reduced) -> Self {
        let mut hops = vec![Vec::new(); reduced.nodes];
        for (link, segment) in reduced.segments.iter().enumerate() {
            hops[segment.tail].push(Hop {
                link,
                head: segment.head,
                delay_ms: segment.delay_ms,
            });
        }
        Self {
            reduced,
            hops,
            remaining_ms: reduced.remaining_ms(),
            arrivals: Arrivals::default(),
            up: Vec::new(),
        }
    }

    /// Probability that a frame is in time, from all states of the uncertain variables.
    ///
    /// `O(2^n)` of their number. Exact but for the rounding of a sum of `2^n` terms.
    pub(super) fn enumerate(&mut self) -> f64 {
        let variables = self.reduced.variables();
        let beyond = variables.len().saturating_sub(BLOCK_VARIABLES);
        // Pad a partial block with unused variables that are always up.
        let up = |variable: usize| variables.get(variable).copied().unwrap_or(1.0);
        let chance = |state: usize, first: usize, count: usize| -> f64 {
            let one = |at| {
                if state >> at & 1 == 1 {
                    up(first + at)
                } else {
                    1.0 - up(first + at)
                }
            };
            (0..count).map(one).product()
        };
        let low: Vec<f64> = (0..64).map(|state| chance(state, 0, 6)).collect();
        let middle: Vec<f64> = (0..BLOCK)
            .map(|state| chance(state, 6, BLOCK_VARIABLES - 6))
            .collect();
        let mut sum = 0.0;
        for block in 0..1 << beyond {
            let on_time = self.run(|variable| states(variable, block));
            let in_block: f64 = (on_time.iter().zip(&middle))
                .map(|(&word, chance)| chance * weigh(word, &low))
                .sum();
            sum += chance(block, BLOCK_VARIABLES, beyond) * in_block;
        }
        sum
    }

    /// Samples block `number`, and returns the scenarios in which a frame is in time.
    ///
    /// `fixed` overrides the sampled values.
    pub(super) fn draw(&mut self, seed: u64, number: usize, fixed: &Fixed) -> Block {
        let variables = self.reduced.variables();
        self.run(|variable| {
            let (up, down) = (&fixed.up[variable], &fixed.down[variable]);
            let drawn = drawn(variables[variable], seed, variable, number);
            std::array::from_fn(|word| (drawn[word] | up[word]) & !down[word])
        })
    }

    /// The scenarios in which a frame is in time. `states` gives the scenarios in which each
    /// variable is up.
    fn run(&mut self, mut states: impl FnMut(usize) -> Block) -> Block {
        let mut variable = 0;
        let mut next = || {
            variable += 1;
            states(variable - 1)
        };
        self.up.clear();
        for segment in &self.reduced.segments {
            self.up.push(if segment.up < 1.0 {
                next()
            } else {
                [u64::MAX; BLOCK]
            });
        }
        let groups: Vec<Block> = self.reduced.groups.iter().map(|_| next()).collect();
        for (up, segment) in self.up.iter_mut().zip(&self.reduced.segments) {
            for &group in &segment.groups {
                for (word, group) in up.iter_mut().zip(&groups[group]) {
                    *word &= group;
                }
            }
        }
        let topology = Topology {
            hops: &self.hops,
            remaining_ms: &self.remaining_ms,
            from: self.reduced.from,
            to: self.reduced.to,
            latest_ms: self.reduced.latest_ms,
        };
        self.arrivals.run(topology, &self.up)
    }
}

/// The column of `variable` in block `block` of the truth table of all states.
fn states(variable: usize, block: usize) -> Block {
    /// For bits 0 to 5, the numbers below 64 in which that bit is set.
    const WITHIN_A_WORD: [u64; 6] = [
        0xaaaa_aaaa_aaaa_aaaa,
        0xcccc_cccc_cccc_cccc,
        0xf0f0_f0f0_f0f0_f0f0,
        0xff00_ff00_ff00_ff00,
        0xffff_0000_ffff_0000,
        0xffff_ffff_0000_0000,
    ];
    if let Some(&word) = WITHIN_A_WORD.get(variable) {
        return [word; BLOCK];
    }
    let bit = variable - WITHIN_A_WORD.len();
    std::array::from_fn(|word| {
        if (block * BLOCK + word) >> bit & 1 == 1 {
            u64::MAX
        } else {
            0
        }
    })
}

/// The sum of the chances of the bits that are set.
fn weigh(mut word: u64, chances: &[f64]) -> f64 {
    let mut sum = 0.0;
    while word != 0 {
        sum += chances[word.trailing_zeros() as usize];
        word &= word - 1;
    }
    sum
}

/// Draws in which scenarios of a block a variable is up, with probability `up` in each.
fn drawn(up: f64, seed: u64, variable: usize, block: usize) -> Block {
    let mut rng = generator(seed, variable + 1, block);
    let threshold = fraction(up);
    std::array::from_fn(|_| below(threshold, &mut rng))
}

/// An independent generator for each block and purpose.
///
/// `purpose`: 0 for strata, then the variables. Source: Blackman and Vigna 2021, "Scrambled linear
/// pseudorandom number generators".
pub(super) fn generator(seed: u64, purpose: usize, block: usize) -> Xoshiro256PlusPlus {
    let mix = |key: u64, index: usize| {
        let index = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Xoshiro256PlusPlus::seed_from_u64(key ^ index).next_u64()
    };
    Xoshiro256PlusPlus::seed_from_u64(mix(mix(seed, purpose), block))
}

/// A probability in units of 2^-64, at most one unit too small.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a probability times 2^64; 1 saturates"
)]
fn fraction(probability: f64) -> u64 {
    (probability * 2.0_f64.powi(64)) as u64
}

/// 64 bits, each set if a uniform number of 64 bits is below `threshold`.
///
/// The numbers are drawn from their first bit on, one bit of all 64 at a time, until each differs
/// from the threshold: 8 draws or so.
fn below(threshold: u64, rng: &mut impl Rng) -> u64 {
    let (mut is_below, mut is_equal) = (0, u64::MAX);
    let mut rest = threshold;
    // A number that equals the threshold up to its last set bit is not below it.
    while rest != 0 && is_equal != 0 {
        let bits = rng.next_u64();
        if rest >> 63 == 1 {
            is_below |= is_equal & !bits;
            is_equal &= bits;
        } else {
            is_equal &= !bits;
        }
        rest <<= 1;
    }
    is_below
}
