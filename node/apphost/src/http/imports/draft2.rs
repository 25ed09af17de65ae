//! `wasi:keyvalue@0.2.0-draft2`, whose cursors are keys, and which has compare-and-swap.

use wasmtime::{Result, component::Resource};

use super::{
    Imports,
    bindings::wasi::keyvalue0_2_0_draft2::{
        atomics::{self, CasError},
        batch,
        store::{self, Error, KeyResponse},
    },
};
use crate::http::buckets::{Bucket, Snapshot};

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
        cursor: Option<String>,
    ) -> Outcome<KeyResponse> {
        let bucket = self.bucket(&handle)?;
        let page = self.buckets.keys_after(&bucket, cursor).await;
        Ok(page.map_err(Error::from).map(|page| KeyResponse {
            cursor: if page.more {
                page.keys.last().cloned()
            } else {
                None
            },
            keys: page.keys,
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
        delta: i64,
    ) -> Outcome<i64> {
        let result = self.buckets.add(&self.bucket(&handle)?, key, delta).await;
        Ok(result.map_err(Error::from))
    }

    async fn swap(
        &mut self,
        handle: Resource<Snapshot>,
        value: Vec<u8>,
    ) -> Result<Result<(), CasError>> {
        let seen = self.handles.delete(handle)?;
        Ok(match self.buckets.swap(seen, value).await {
            Ok(None) => Ok(()),
            Ok(Some(newer)) => Err(CasError::CasFailed(self.handles.push(newer)?)),
            Err(fault) => Err(CasError::StoreError(fault.into())),
        })
    }
}

impl atomics::HostCas for Imports {
    async fn new(&mut self, handle: Resource<Bucket>, key: String) -> Outcome<Resource<Snapshot>> {
        let bucket = self.bucket(&handle)?;
        Ok(match self.buckets.snapshot(bucket, key).await {
            Ok(snapshot) => Ok(self.handles.push(snapshot)?),
            Err(fault) => Err(fault.into()),
        })
    }

    async fn current(&mut self, handle: Resource<Snapshot>) -> Outcome<Option<Vec<u8>>> {
        Ok(Ok(self.handles.get(&handle)?.value()))
    }

    async fn drop(&mut self, handle: Resource<Snapshot>) -> Result<()> {
        self.close(handle)
    }
}

impl batch::Host for Imports {
    async fn get_many(
        &mut self,
        handle: Resource<Bucket>,
        keys: Vec<String>,
    ) -> Outcome<Vec<(String, Option<Vec<u8>>)>> {
        let values = self.buckets.get_many(&self.bucket(&handle)?, &keys).await;
        Ok(values
            .map_err(Error::from)
            .map(|values| keys.into_iter().zip(values).collect()))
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
