//! Small values beside the catalogue, as JSON. Every process reads each change of the catalogue, and an older release
//! drops the fields that it does not know there. Neither holds for these.

use lockstep_arbiter::SharedValue;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use super::{ATTEMPTS, CatalogueError, Known};

/// The contents of a value, and its number.
fn read<T: DeserializeOwned + Default>(value: &dyn SharedValue, name: &str) -> Result<(u64, T), CatalogueError> {
    let Some((number, bytes)) = value.read().map_err(CatalogueError::Register)? else { return Ok(Default::default()) };
    let contents = serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        // To wait for them would stop every volume and every restore for good.
        tracing::warn!(%error, "the {name} at the arbiter are damaged, and begin anew");
        T::default()
    });
    Ok((number, contents))
}

impl Known {
    /// Reads the value with this name.
    pub async fn read_sibling<T>(&self, name: &'static str) -> Result<T, CatalogueError>
    where
        T: DeserializeOwned + Default + Send + 'static,
    {
        let Some(value) = self.register().sibling(name) else { return Ok(T::default()) };
        Ok(spawn_blocking(move || read(&*value, name)).await.expect("reading does not panic")?.1)
    }

    /// Changes the value with this name. `change` is called again if somebody else was faster.
    pub async fn change_sibling<T, R: Send + 'static>(
        &self,
        name: &'static str,
        change: impl Fn(&mut T) -> R + Send + 'static,
    ) -> Result<R, CatalogueError>
    where
        T: Serialize + DeserializeOwned + Default + Clone + PartialEq,
    {
        let Some(value) = self.register().sibling(name) else { return Ok(change(&mut T::default())) };
        let change = move || {
            for _ in 0..ATTEMPTS {
                let (number, old) = read::<T>(&*value, name)?;
                let mut new = old.clone();
                let result = change(&mut new);
                if new == old || value.set(number + 1, &serde_json::to_vec(&new)?).map_err(CatalogueError::Register)? {
                    return Ok(result);
                }
            }
            Err(CatalogueError::Busy)
        };
        spawn_blocking(change).await.expect("a change does not panic")
    }
}
