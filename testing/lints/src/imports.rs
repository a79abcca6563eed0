//! Finds the imports between the top-level modules of a crate.
//!
//! An import is any path that reaches the crate root through `crate::` or `super::`. A name that the root imports or
//! re-exports counts as the module that it comes from. Comments, literals, and modules and `use` declarations under
//! `#[cfg(test)]` are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// For each pair of an importing and an imported module, the files that contain such an import.
pub type Imports = BTreeMap<(String, String), BTreeSet<PathBuf>>;

/// Returns the imports of the crate whose root file is `root`. `read` returns a file's text, or `None` if it is absent.
pub fn between_modules(root: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Imports {
    let src = root.parent().expect("the crate root is a file");
    let mut walk = Walk { src, read, origins: BTreeMap::new(), references: Vec::new() };
    walk.module(root, &[], &tokenize(&read(root).expect("cannot read the crate root")));
    let mut imports = Imports::new();
    for Reference { from, name, file } in walk.references {
        assert!(name != "*", "{}: import from the crate root by name", file.display());
        if let Some(to) = walk.origins.get(&name).filter(|to| **to != from) {
            imports.entry((from, to.clone())).or_default().insert(file);
        }
    }
    imports
}

/// A use of the crate root's `name` within the top-level module `from`.
struct Reference {
    from: String,
    name: String,
    file: PathBuf,
}

/// A traversal of the modules of one crate.
struct Walk<'a> {
    src: &'a Path,
    read: &'a dyn Fn(&Path) -> Option<String>,
    /// For each name in the crate root, the top-level module or other crate that it comes from.
    origins: BTreeMap<String, String>,
    references: Vec<Reference>,
}

impl Walk<'_> {
    /// Visits the module at `path` and its submodules.
    fn module(&mut self, file: &Path, path: &[&str], mut tokens: &[&str]) {
        loop {
            let consumed = match tokens {
                [] => return,
                ["#", "[", "cfg", "(", "test", ")", "]", ..] if is_mod_or_use(tokens) => item_len(tokens),
                ["mod", name, ..] => {
                    if path.is_empty() {
                        self.origins.insert((*name).to_owned(), (*name).to_owned());
                    }
                    let (path, len) = ([path, &[name]].concat(), item_len(tokens));
                    match &tokens[2..len] {
                        [";"] => self.module_file(&path),
                        body => self.module(file, &path, body),
                    }
                    len
                }
                ["use", tree @ ..] if path.is_empty() => {
                    for (segments, name) in expand(&mut &*tree, Vec::new()) {
                        assert!(name != "*", "{}: import into the crate root by name", file.display());
                        let origin = segments[usize::from(matches!(segments[0], "self" | "crate"))];
                        self.origins.entry(name.to_owned()).or_insert_with(|| origin.to_owned());
                    }
                    item_len(tokens)
                }
                ["crate" | "super", "::", ..] if !path.is_empty() => {
                    for (segments, _) in expand(&mut tokens, Vec::new()) {
                        let supers = segments.iter().take_while(|segment| **segment == "super").count();
                        if segments[0] == "crate" || supers == path.len() {
                            let (from, name) = (path[0].to_owned(), segments[supers.max(1)].to_owned());
                            self.references.push(Reference { from, name, file: file.to_owned() });
                        }
                    }
                    0
                }
                _ => 1,
            };
            tokens = &tokens[consumed..];
        }
    }

    fn module_file(&mut self, path: &[&str]) {
        let base = self.src.join(path.join("/"));
        let files = [base.with_extension("rs"), base.join("mod.rs")];
        let found = files.iter().find_map(|file| Some((file, (self.read)(file)?)));
        let (file, text) = found.unwrap_or_else(|| panic!("cannot read any of {files:?}"));
        self.module(file, path, &tokenize(&text));
    }
}

/// Returns whether `tokens` start with a module or a `use` declaration, after attributes and a visibility.
fn is_mod_or_use(tokens: &[&str]) -> bool {
    tokens.iter().take_while(|token| !matches!(**token, ";" | "{" | "}")).any(|token| matches!(*token, "mod" | "use"))
}

/// Returns the number of tokens up to and including the first semicolon or block.
fn item_len(tokens: &[&str]) -> usize {
    let mut depth = 0;
    let last = tokens.iter().position(|token| {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        depth == 0 && matches!(*token, ";" | "}")
    });
    last.expect("the braces are balanced") + 1
}

/// Consumes a path or a tree such as `a::{b, c as d}`. Returns each path, appended to `prefix`, with the name it binds.
fn expand<'a>(tokens: &mut &[&'a str], mut prefix: Vec<&'a str>) -> Vec<(Vec<&'a str>, &'a str)> {
    match **tokens {
        ["{", ..] => {
            let mut paths = Vec::new();
            while tokens.split_off_first() != Some(&"}") {
                if tokens[0] != "}" {
                    paths.extend(expand(tokens, prefix.clone()));
                }
            }
            paths
        }
        [segment, "::", ref rest @ ..] => {
            *tokens = rest;
            prefix.push(segment);
            expand(tokens, prefix)
        }
        [segment, "as", name, ref rest @ ..] | [segment @ name, ref rest @ ..] => {
            *tokens = rest;
            let name = if name == "self" { prefix[prefix.len() - 1] } else { name };
            prefix.push(segment);
            vec![(prefix, name)]
        }
        [] => Vec::new(),
    }
}

/// Splits source text into words, literals, `::` and single characters, without whitespace and comments.
fn tokenize(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let past = |start: usize, end: &str| text[start..].find(end).map_or(text.len(), |at| start + at + end.len());
        let word = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
        let hashes = text[word..].bytes().take_while(|byte| *byte == b'#').count();
        let len = match text.as_bytes() {
            [b'/', b'/', ..] => past(2, "\n"),
            [b'/', b'*', ..] => past(2, "*/"),
            [b':', b':', ..] => 2,
            [b'\'', b'\\', ..] => past(3, "'"),
            [b'\'', ..] if text.chars().nth(2) == Some('\'') => past(1, "'"),
            bytes @ [b'"', ..] => {
                let mut at = 1;
                while bytes[at] != b'"' {
                    at += if bytes[at] == b'\\' { 2 } else { 1 };
                }
                at + 1
            }
            _ if matches!(&text[..word], "r" | "br") && text[word + hashes..].starts_with('"') => {
                past(word + hashes + 1, &format!("\"{}", "#".repeat(hashes)))
            }
            _ => word.max(first.len_utf8()),
        };
        if !first.is_whitespace() && !text.starts_with("//") && !text.starts_with("/*") {
            tokens.push(&text[..len]);
        }
        text = &text[len..];
    }
    tokens
}
