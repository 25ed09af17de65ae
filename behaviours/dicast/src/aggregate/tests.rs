//! Checks the bounds against brute force, and the encodings against arbitrary bytes.

mod bounds;
mod packed;
mod tree;
