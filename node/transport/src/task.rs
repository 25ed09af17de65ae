//! Spawns the node's tasks.

use futures::FutureExt;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`], but boxes the future.
///
/// The compiler generates several hundred functions of tokio for each type of task. Boxed tasks
/// with the same output share them.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}
