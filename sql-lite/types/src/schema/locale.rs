//! Locales and collations.
//!
//! All of those that Flotilla has order text by its bytes. They differ only in which characters have a case: all
//! letters of Unicode in the locale `C.UTF-8`, and only those of ASCII in the locale `C`.

use serde::{Deserialize, Serialize};

/// The locale of a database that was created without one.
pub const DEFAULT_LOCALE: &str = "C.UTF-8";

/// The languages whose locales in glibc differ from `C.UTF-8` in more than order: the Turkic ones convert `i` and `I`
/// differently, and the Ethiopic ones have a further space character.
const OTHER_CHARACTER_RULES: [&str; 6] = ["am", "az", "crh", "ku", "ti", "tr"];

/// The OID, the name and the locale of each collation. `default` has the locale of the database.
pub const COLLATIONS: [(u32, &str, Option<&str>); 6] = [
    (100, "default", None),
    (950, "C", Some("C")),
    (951, "POSIX", Some("POSIX")),
    (12_340, "ucs_basic", Some("C")),
    (12_341, "C.utf8", Some("C.utf8")),
    (12_342, "C.UTF-8", Some("C.UTF-8")),
];

/// Returns the OID of the collation called `name`, or 0 if there is none.
pub fn collation_oid(name: &str) -> u32 {
    COLLATIONS.iter().find(|(_, known, _)| *known == name).map_or(0, |(oid, ..)| *oid)
}

/// The characters that have a case under a collation. Where two collations meet, the greater value wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CaseRules {
    /// Those of the database's locale.
    #[default]
    Database,
    Unicode,
    Ascii,
}

impl CaseRules {
    /// Returns the rules of a `COLLATE` clause. `None` stands for a missing one.
    pub fn of_collation(name: Option<&str>) -> Self {
        let locale = COLLATIONS.iter().find(|(_, known, _)| Some(*known) == name).and_then(|(.., locale)| *locale);
        locale.and_then(Self::of_locale).unwrap_or_default()
    }

    /// Returns the name of a collation that has these rules.
    pub const fn collation(self) -> &'static str {
        match self {
            Self::Database => "default",
            Self::Unicode => "C.utf8",
            Self::Ascii => "C",
        }
    }

    /// Returns the rules of a locale, or `None` if Flotilla does not have them.
    pub fn of_locale(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "c" | "posix" => Some(Self::Ascii),
            "c.utf-8" | "c.utf8" => Some(Self::Unicode),
            // The modifier `iqtelif` selects a Turkic alphabet.
            name => language_of(name)
                .filter(|language| !OTHER_CHARACTER_RULES.contains(language) && !name.ends_with("@iqtelif"))
                .map(|_| Self::Unicode),
        }
    }
}

/// Returns the language of a locale for UTF-8, such as `en` for `en_US.UTF-8` or `sr` for `sr_RS.utf8@latin`. Returns
/// `None` for any other name, including `C.UTF-8`.
pub fn language_of(locale: &str) -> Option<&str> {
    let (name, modifier) = locale.split_once('@').unwrap_or((locale, ""));
    let (name, encoding) = name.split_once('.')?;
    let (language, territory) = name.split_once('_')?;
    let has_letters = |text: &str, min: usize, max: usize| {
        (min..=max).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphabetic())
    };
    let is_utf8 = ["utf-8", "utf8"].iter().any(|known| known.eq_ignore_ascii_case(encoding));
    let is_valid = has_letters(language, 2, 3) && has_letters(territory, 2, 2) && has_letters(modifier, 0, 16);
    (is_utf8 && is_valid).then_some(language)
}

/// `LC_COLLATE` and `LC_CTYPE` of a database. They never change, because indexes depend on them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locale {
    /// It is only reported back.
    pub collate: String,
    pub ctype: String,
}

impl Locale {
    pub fn case_rules(&self) -> CaseRules {
        CaseRules::of_locale(&self.ctype).unwrap_or(CaseRules::Unicode)
    }
}

impl Default for Locale {
    fn default() -> Self {
        Self { collate: DEFAULT_LOCALE.to_owned(), ctype: DEFAULT_LOCALE.to_owned() }
    }
}
