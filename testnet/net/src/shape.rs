//! Overrides of conditions and delay for the links between two sets of nodes.

use std::time::Duration;

use crate::{
    conditions::{BadConditions, Conditions},
    fault::{FaultError, marked},
    network::Network,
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

impl Network {
    /// Overrides the conditions of the links from each of `from` to each of `to`. If several shapes
    /// cover a link, the newest applies. Errors: [`ShapeError`].
    pub fn shape(
        &mut self,
        from: &[usize],
        to: &[usize],
        shape: Shape,
    ) -> Result<ShapeId, ShapeError> {
        shape.conditions.checked()?;
        let (from, to) = (marked(self.len(), from)?, marked(self.len(), to)?);
        if self.shapes.rows.len() >= SHAPES_MAX {
            return Err(ShapeError::TooMany);
        }
        let id = ShapeId(self.shapes.next);
        self.shapes.next += 1;
        self.shapes.rows.push(ActiveShape {
            id,
            from,
            to,
            shape,
        });
        Ok(id)
    }

    /// Removes a shape. Returns false if it is not active.
    pub fn unshape(&mut self, id: ShapeId) -> bool {
        let before = self.shapes.rows.len();
        self.shapes.rows.retain(|row| row.id != id);
        self.shapes.rows.len() < before
    }
}

impl Shapes {
    /// Returns the shape that applies to a link, if any.
    pub(crate) fn between(&self, from: usize, to: usize) -> Option<&Shape> {
        let hit = |row: &&ActiveShape| {
            let there = row.from[from] && row.to[to];
            there || (row.shape.both_ways && row.from[to] && row.to[from])
        };
        self.rows.iter().rev().find(hit).map(|row| &row.shape)
    }
}
