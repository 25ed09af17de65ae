//! A guest's variables: the values of `--env`, and the secrets, which override them.

use wasmtime::Result;

use super::{
    Imports,
    bindings::{fermyon::spin::variables as spin, wasi::config::store as config},
};
use crate::http::secrets::not_text;

impl Imports {
    /// All variables that are text.
    pub(in crate::http) fn variables(&self) -> Vec<(String, String)> {
        let secrets = &self.secrets.values;
        let public = (self.env.iter()).filter(|(name, _)| !secrets.contains_key(name));
        let secret =
            (secrets.iter()).filter_map(|(name, text)| Some((name.clone(), text.clone()?)));
        public.cloned().chain(secret).collect()
    }

    fn variable(&self, name: &str) -> Result<Option<String>, String> {
        if let Some(text) = self.secrets.values.get(name) {
            return text.clone().map(Some).ok_or_else(|| not_text(name));
        }

        let public = self.env.iter().rfind(|(known, _)| known == name);
        Ok(public.map(|(_, value)| value.clone()))
    }
}

impl config::Host for Imports {
    fn get(&mut self, key: String) -> Result<Result<Option<String>, config::Error>> {
        Ok(self.variable(&key).map_err(config::Error::Upstream))
    }

    fn get_all(&mut self) -> Result<Result<Vec<(String, String)>, config::Error>> {
        Ok(Ok(self.variables()))
    }
}

impl spin::Host for Imports {
    fn get(&mut self, name: String) -> Result<Result<String, spin::Error>> {
        Ok(match self.variable(&name) {
            Ok(Some(value)) => Ok(value),
            Ok(None) => Err(spin::Error::Undefined(name)),
            Err(problem) => Err(spin::Error::Provider(problem)),
        })
    }
}
