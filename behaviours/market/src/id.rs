//! Identifiers of cells, regions and bidders.

use std::fmt;

use opus_core::{OverlayId, packed};

/// A cluster of nearby nodes in its role as a seller of slots.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cell(pub u64);

/// The same cluster as a source of demand: the users whose requests arrive there.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Region {
    /// The cell whose agent trades for the region.
    pub cell: Cell,
    /// The index of the region within the cell; 0 unless one agent trades for several.
    pub part: u32,
}

/// One application in one region. Bidders buy and hold slots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bidder {
    /// The region of the users.
    pub region: Region,
    /// The application.
    pub app: OverlayId,
}

impl Bidder {
    /// The cell whose agent manages this bidder.
    pub const fn home(&self) -> Cell {
        self.region.cell
    }

    /// The bidder of the same application in cell `home`.
    #[must_use]
    pub const fn moved(mut self, home: Cell) -> Self {
        self.region.cell = home;
        self
    }
}

packed!(Cell(_));
packed!(Region { cell, part });
packed!(Bidder { region, app });

impl fmt::Debug for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cell {:x}", self.0)
    }
}

impl fmt::Debug for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{}", self.cell.0, self.part)
    }
}

impl fmt::Debug for Bidder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}@{:?}", self.app.0, self.region)
    }
}

#[cfg(test)]
pub(crate) fn bidder(app: u64) -> Bidder {
    Bidder {
        region: Region::default(),
        app: OverlayId(app),
    }
}
