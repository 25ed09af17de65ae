//! The program `opus-testnet`, as a user runs it.

#![cfg(test)]

mod figures;
mod lab_overlay;
mod lab_town;
mod run;
