//! `fermyon:spin/key-value@2.0.0`, which lists all keys at once.

use wasmtime::{Result, component::Resource};

use super::{
    Imports,
    bindings::fermyon::spin::key_value::{self, Error},
};
use crate::http::buckets::Bucket;

type Outcome<T> = Result<Result<T, Error>>;

error_from_fault!(Error);

impl key_value::Host for Imports {}

impl key_value::HostStore for Imports {
    async fn open(&mut self, name: String) -> Outcome<Resource<Bucket>> {
        Ok(match self.buckets.open(&name).await {
            Ok(bucket) => self.handles.push(bucket).or(Err(Error::StoreTableFull)),
            Err(fault) => Err(fault.into()),
        })
    }

    async fn get(&mut self, handle: Resource<Bucket>, key: String) -> Outcome<Option<Vec<u8>>> {
        let result = self.buckets.get(&self.bucket(&handle)?, key).await;
        Ok(result.map_err(Error::from))
    }

    async fn set(&mut self, handle: Resource<Bucket>, key: String, value: Vec<u8>) -> Outcome<()> {
        let bucket = self.bucket(&handle)?;
        let result = self.buckets.set(&bucket, vec![(key, value)]).await;
        Ok(result.map_err(Error::from))
    }

    async fn delete(&mut self, handle: Resource<Bucket>, key: String) -> Outcome<()> {
        let result = self.buckets.delete(&self.bucket(&handle)?, vec![key]).await;
        Ok(result.map_err(Error::from))
    }

    async fn exists(&mut self, handle: Resource<Bucket>, key: String) -> Outcome<bool> {
        let result = self.buckets.exists(&self.bucket(&handle)?, key).await;
        Ok(result.map_err(Error::from))
    }

    async fn get_keys(&mut self, handle: Resource<Bucket>) -> Outcome<Vec<String>> {
        let result = self.buckets.all_keys(&self.bucket(&handle)?).await;
        Ok(result.map_err(Error::from))
    }

    async fn drop(&mut self, handle: Resource<Bucket>) -> Result<()> {
        self.close(handle)
    }
}
