//! Gives the libraries of all three programs the same features. Only its manifest matters.
//!
//! `cargo install` resolves features for one program at a time. If a library's features differ,
//! Cargo compiles it again, and with it every crate that depends on it.

#[cfg(test)]
mod tests;
