//! A digest at the end of machine code. wasmtime would run code that the disk has damaged.

use std::{
    fs::File,
    io::{self, Read as _},
};

pub(super) fn append(mut code: Vec<u8>) -> Vec<u8> {
    code.extend(blake3::hash(&code).as_bytes());
    code
}

pub(super) fn verify(mut file: File) -> io::Result<()> {
    let code_bytes = file
        .metadata()?
        .len()
        .saturating_sub(blake3::OUT_LEN as u64);
    let found = blake3::Hasher::new()
        .update_reader((&file).take(code_bytes))?
        .finalize();

    let mut stated = [0; blake3::OUT_LEN];
    file.read_exact(&mut stated)?;
    if found != stated {
        return Err(io::Error::other("the compiled component is damaged"));
    }
    Ok(())
}
