//! Checks the solver against independent methods, on random instances.

#![cfg(test)]

mod instance;
mod program;
mod solver;
