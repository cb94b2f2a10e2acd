//! The examples in the manual, so that tests type what users type.

use std::{fs, path::Path};

use anyhow::{Context, Result};

/// Returns the text of a page in `docs`.
pub fn page(name: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(name);
    fs::read_to_string(path).with_context(|| name.to_owned())
}

/// Returns the first block of code that contains some words, from a page in `docs`.
pub fn example(page: &str, words: &str) -> Result<String> {
    let text = self::page(page)?;
    let block = text.split("```").skip(1).step_by(2).find(|block| block.contains(words));
    let (_, code) = block
        .and_then(|it| it.split_once('\n'))
        .with_context(|| format!("{page} lacks {words}"))?;
    Ok(code.to_owned())
}
