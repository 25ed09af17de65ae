//! Passes the target triple to the crate, which needs it for `cargo metadata`.

fn main() {
    let target = std::env::var("TARGET").expect("cargo sets TARGET for build scripts");
    println!("cargo::rustc-env=TARGET={target}");
}
