//! Output that the demo and the testnet commands share: SVG charts, pictures of trees, and progress
//! lines.

pub mod chart;
pub mod console;
pub mod picture;
pub mod plot;
