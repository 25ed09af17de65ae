//! `wasi:keyvalue@0.2.0-draft`, whose cursors are numbers and whose counters have no sign.

use opus_ipc::message::{Code, Fault};
use wasmtime::{Result, component::Resource};

use super::{
    Imports,
    bindings::wasi::keyvalue0_2_0_draft::{
        atomics, batch,
        store::{self, Error, KeyResponse},
    },
};
use crate::http::buckets::Bucket;

type Outcome<T> = Result<Result<T, Error>>;

error_from_fault!(Error);

impl store::Host for Imports {
    async fn open(&mut self, name: String) -> Outcome<Resource<Bucket>> {
        Ok(match self.buckets.open(&name).await {
            Ok(bucket) => Ok(self.handles.push(bucket)?),
            Err(fault) => Err(fault.into()),
        })
    }
}

impl store::HostBucket for Imports {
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

    async fn list_keys(
        &mut self,
        handle: Resource<Bucket>,
        cursor: Option<u64>,
    ) -> Outcome<KeyResponse> {
        let bucket = self.bucket(&handle)?;
        let page = self.buckets.keys_from(&bucket, cursor.unwrap_or(0)).await;
        Ok(page.map_err(Error::from).map(|page| KeyResponse {
            keys: page.keys,
            cursor: page.next,
        }))
    }

    async fn drop(&mut self, handle: Resource<Bucket>) -> Result<()> {
        self.close(handle)
    }
}

impl atomics::Host for Imports {
    async fn increment(
        &mut self,
        handle: Resource<Bucket>,
        key: String,
        delta: u64,
    ) -> Outcome<u64> {
        let Ok(delta) = i64::try_from(delta) else {
            let msg = format!("a counter holds at most {}", i64::MAX);
            return Ok(Err(Fault::new(Code::BadRequest, msg).into()));
        };

        // A negative sum wraps around. An error would claim that nothing was added.
        let sum = self.buckets.add(&self.bucket(&handle)?, key, delta).await;
        Ok(sum.map(i64::cast_unsigned).map_err(Error::from))
    }
}

impl batch::Host for Imports {
    async fn get_many(
        &mut self,
        handle: Resource<Bucket>,
        keys: Vec<String>,
    ) -> Outcome<Vec<Option<(String, Vec<u8>)>>> {
        let values = self.buckets.get_many(&self.bucket(&handle)?, &keys).await;
        Ok(values.map_err(Error::from).map(|values| {
            let pairs = keys.into_iter().zip(values);
            pairs.map(|(key, value)| Some((key, value?))).collect()
        }))
    }

    async fn set_many(
        &mut self,
        handle: Resource<Bucket>,
        pairs: Vec<(String, Vec<u8>)>,
    ) -> Outcome<()> {
        let result = self.buckets.set(&self.bucket(&handle)?, pairs).await;
        Ok(result.map_err(Error::from))
    }

    async fn delete_many(&mut self, handle: Resource<Bucket>, keys: Vec<String>) -> Outcome<()> {
        let result = self.buckets.delete(&self.bucket(&handle)?, keys).await;
        Ok(result.map_err(Error::from))
    }
}
