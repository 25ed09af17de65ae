//! Bulk data: files and large streams, which members fetch from their partners as *pieces*.
//!
//! [`opus_crowd::Crowd`] decides who sends which piece to whom. These modules connect it to the
//! links and flows: `piece` is the format, `partners` the crowd of one overlay, `requests` its
//! effects, and `disk` the jobs for the driver. `complete::file` and `timed::pieces` store the
//! pieces.
//!
//! The tree pushes the frames that are no pieces.

pub(crate) mod disk;
pub(crate) mod partners;
pub(crate) mod piece;
mod requests;
