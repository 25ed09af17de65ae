//! Overrides of conditions and delay for the links between two sets of nodes.

use std::time::Duration;

use crate::{
    conditions::{BadConditions, Conditions},
    fault::{FaultError, marked},
};

/// Maximum number of active shapes. Every frame is checked against all of them.
pub const SHAPES_MAX: usize = 64;

/// Identifies an active shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShapeId(u64);

/// Link properties that replace the network's default conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Shape {
    /// Conditions of each link.
    pub conditions: Conditions,
    /// Added to the delay of the topology, one way.
    pub delay: Duration,
    /// Whether the shape also applies to the reverse direction.
    pub both_ways: bool,
}

/// The active shapes, oldest first. The newest matching shape applies.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shapes {
    /// At most [`SHAPES_MAX`]; more are refused.
    rows: Vec<ActiveShape>,
    next: u64,
}

#[derive(Clone, Debug)]
struct ActiveShape {
    id: ShapeId,
    from: Vec<bool>,
    to: Vec<bool>,
    shape: Shape,
}

/// A shape could not be applied. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum ShapeError {
    /// The conditions are invalid.
    #[error(transparent)]
    Conditions(#[from] BadConditions),
    /// A node index is invalid.
    #[error(transparent)]
    Nodes(#[from] FaultError),
    /// [`SHAPES_MAX`] shapes are already active.
    #[error("the limit of {SHAPES_MAX} active shapes is reached")]
    TooMany,
}

impl Shapes {
    pub(crate) fn insert(
        &mut self,
        nodes: usize,
        (from, to): (&[usize], &[usize]),
        shape: Shape,
    ) -> Result<ShapeId, ShapeError> {
        let conditions = shape.conditions.checked()?;
        let (from, to) = (marked(nodes, from)?, marked(nodes, to)?);
        if self.rows.len() >= SHAPES_MAX {
            return Err(ShapeError::TooMany);
        }
        let id = ShapeId(self.next);
        self.next += 1;
        self.rows.push(ActiveShape {
            id,
            from,
            to,
            shape: Shape {
                conditions,
                ..shape
            },
        });
        Ok(id)
    }

    pub(crate) fn remove(&mut self, id: ShapeId) -> bool {
        let before = self.rows.len();
        self.rows.retain(|row| row.id != id);
        self.rows.len() < before
    }

    /// Returns the shape that applies to a link, if any.
    pub(crate) fn between(&self, from: usize, to: usize) -> Option<&Shape> {
        let hit = |row: &&ActiveShape| {
            let there = row.from[from] && row.to[to];
            there || (row.shape.both_ways && row.from[to] && row.to[from])
        };
        self.rows.iter().rev().find(hit).map(|row| &row.shape)
    }
}
