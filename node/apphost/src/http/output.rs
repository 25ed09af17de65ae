//! Passes a guest's output to the log in whole lines, so that concurrent requests do not mix.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use opus_web::log;
use wasmtime_wasi::{
    cli::{IsTerminal, StdoutStream},
    p2::{OutputStream, Pollable, StreamResult},
};

/// Maximum output for each stream and request, bytes. The rest is dropped.
const OUTPUT_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Default)]
pub(super) struct GuestOutput(Arc<Mutex<PartialLine>>);

#[derive(Default)]
struct PartialLine {
    text: Vec<u8>,
    total_bytes: usize,
}

impl Drop for PartialLine {
    fn drop(&mut self) {
        if !self.text.is_empty() {
            log(String::from_utf8_lossy(&self.text));
        }
        if self.total_bytes > OUTPUT_BYTES_MAX {
            log(format!("opus: output cut at {OUTPUT_BYTES_MAX} bytes"));
        }
    }
}

impl OutputStream for GuestOutput {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        let mut line = self
            .0
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        let room = OUTPUT_BYTES_MAX.saturating_sub(line.total_bytes);
        line.total_bytes = line.total_bytes.saturating_add(bytes.len());
        line.text.extend(bytes.iter().take(room));
        if let Some(end) = line.text.iter().rposition(|&byte| byte == b'\n') {
            log(String::from_utf8_lossy(&line.text[..end]));
            line.text.drain(..=end);
        }
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(OUTPUT_BYTES_MAX)
    }
}

#[async_trait::async_trait]
impl Pollable for GuestOutput {
    async fn ready(&mut self) {}
}

impl IsTerminal for GuestOutput {
    fn is_terminal(&self) -> bool {
        false
    }
}

impl StdoutStream for GuestOutput {
    fn p2_stream(&self) -> Box<dyn OutputStream> {
        Box::new(self.clone())
    }

    /// Only WASI 0.3 uses this, and it is not linked.
    fn async_stream(&self) -> Box<dyn tokio::io::AsyncWrite + Send + Sync> {
        Box::new(tokio::io::sink())
    }
}
