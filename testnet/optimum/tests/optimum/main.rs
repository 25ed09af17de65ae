//! Checks the solver against independent methods, on random instances.

#![cfg(test)]

mod instance;
mod linear;
mod program;
mod solver;
