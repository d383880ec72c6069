//! Reads sites from a CSV file as a spreadsheet saves it: in UTF-8 or UTF-16, with commas,
//! semicolons or tabs, and with empty rows and columns.
//!
//! The first row names the columns. An empty cell sets nothing. A row that looks like no site's is
//! refused, unless the owner has added a site of that name.

use crate::directory::Directory;
use crate::settings;
use csv_core::{ReadFieldResult, ReaderBuilder};
use skep_console::exit::{CliResult, Exit};
use skep_console::files;
use skep_site_control::{Settings, check_name};
use std::collections::BTreeSet;
use std::path::Path;

/// The largest file, in bytes. It allows 3 kB for each of 10,000 sites.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// The most mistakes that are reported.
const MISTAKES_MAX: usize = 20;
const NAME_COLUMNS: [&str; 2] = ["name", "site"];
const DELIMITERS: [u8; 3] = *b",;\t";
/// What spreadsheets and their users call a row of sums, as far as a site's name can spell it.
const TOTAL_WORDS: &str = "total totals totale totali totales totaux totais totaal totalt totalen \
    subtotal subtotals subtotale subtotaal grandtotal eindtotaal sum sums summe summen summa somme \
    somma suma soma gesamt gesamtsumme gesamtergebnis insgesamt zwischensumme endsumme ergebnis razem \
    celkem spolu ukupno skupaj toplam osszesen yhteensa ialt kokku itogo jumlah goukei average avg \
    mittelwert durchschnitt moyenne promedio count anzahl";
/// These may stand beside such a word, as in `grand-total`.
const TOTAL_QUALIFIERS: &str =
    "grand sub sous general generale geral genel all of sites shops stores";
const NOTE_WORDS: &str = "note notes comment comments remarks legend todo hinweis hinweise notizen \
    anmerkung anmerkungen remarque remarques nota notas";
/// The errors of a formula that end in no `!` or `?`.
const ERRORS: &str = "#N/A #NV #N/D #N/B #N/V #SAKNAS #DIV/0! #DEEL/0! #GETTING_DATA";

pub(crate) struct Sheet {
    /// Their names and their settings.
    pub(crate) sites: Vec<(String, Settings)>,
    pub(crate) doubts: Vec<Doubt>,
}

/// A row that can be read as a site, and is probably none.
pub(crate) struct Doubt {
    row: usize,
    name: String,
    likeness: &'static str,
}

/// Refuses those rows of the file `path` whose sites the directory does not have.
pub(crate) fn refuse_doubtful(path: &str, doubts: &[Doubt], directory: &Directory) -> CliResult {
    let unknown = doubts
        .iter()
        .filter(|doubt| !directory.roster.sites.contains_key(&doubt.name));
    let lines = unknown.take(MISTAKES_MAX).map(|Doubt { row, name, likeness }| {
        format!(
            "{path}: row {row}: {name:?} looks like {likeness}: remove that row. If it is a site, \
             first run \"skep sites add {} {name}\", and give it its row with \"skep sites set --from\"",
            directory.name()
        )
    });
    Exit::from_failures(lines.collect())
}

fn is_among(word: &str, words: &str) -> bool {
    words
        .split(' ')
        .any(|other| other.eq_ignore_ascii_case(word))
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns what the last of these rows looks like, if that is no site. They begin below the header.
fn likeness(rows: &[Row], name_column: usize) -> Option<&'static str> {
    let (row, above) = rows.split_last()?;
    let name = row.cell(name_column);
    let parts = || name.split(['-', '_']);
    let is_part_of_total = |part: &str| {
        is_among(part, TOTAL_WORDS) || is_among(part, TOTAL_QUALIFIERS) || is_number(part)
    };
    let has_only_name = |row: &Row| {
        row.cells
            .iter()
            .filter(|cell| !cell.trim().is_empty())
            .count()
            == 1
    };
    let is_apart = above
        .last()
        .is_some_and(|last| last.number + 1 < row.number);
    if parts().any(|part| is_among(part, TOTAL_WORDS)) && parts().all(is_part_of_total) {
        Some("a sum of the other rows")
    } else if NAME_COLUMNS.contains(&name.to_lowercase().as_str()) {
        Some("a second row of titles")
    } else if is_among(name, NOTE_WORDS)
        || is_apart && has_only_name(row) && !above.iter().all(has_only_name)
    {
        Some("a note below the table")
    } else if above.len() > 1
        && name.parse() == Ok(above.len())
        && !above.iter().any(|row| is_number(row.cell(name_column)))
    {
        Some("the count of the other rows")
    } else {
        None
    }
}

/// Refuses what a spreadsheet has saved in place of a cell's value.
fn check_cell(cell: &str) -> Result<(), String> {
    let cell = cell.trim();
    let is_title = |text: &str| {
        text.chars()
            .all(|letter| letter.is_uppercase() || "¡¿".contains(letter))
    };
    let title = cell.strip_circumfix('#', ['!', '?']);
    let is_error = ERRORS.split(' ').any(|error| error == cell)
        || title.is_some_and(|title| title.len() > 2 && is_title(title))
        || cell.len() > 3 && cell.bytes().all(|byte| byte == b'#')
        || cell
            .strip_prefix("Err:")
            .is_some_and(|code| code.len() == 3 && is_number(code));
    if is_error {
        return Err(format!(
            "a cell has the error {cell}: correct it in the spreadsheet"
        ));
    }
    let Some(formula) = cell.strip_prefix('=') else {
        return Ok(());
    };
    // A password may begin with `=` too, so a formula must begin with a function or a cell.
    let first = formula
        .split(|letter: char| "(+-*/&:!".contains(letter))
        .next()
        .unwrap_or_default();
    let is_call = formula[first.len()..].starts_with('(') && formula.contains(')');
    let digits =
        first.trim_start_matches(|letter: char| letter.is_ascii_uppercase() || letter == '$');
    let is_reference =
        (1..=4).contains(&(first.len() - digits.len())) && !digits.is_empty() && is_number(digits);
    if is_call || is_reference {
        return Err(
            "a cell has a formula: save its result, or give such a value with --set".to_owned(),
        );
    }
    Ok(())
}

pub(crate) fn read(path: &str) -> CliResult<Sheet> {
    let bytes = files::read(path, FILE_BYTES_MAX + 1)?;
    let dir = Path::new(path).parent().unwrap_or(Path::new(""));
    let mistakes = match parse(&bytes, dir) {
        Ok(sheet) => return Ok(sheet),
        Err(mistakes) => mistakes.into_iter().take(MISTAKES_MAX),
    };
    let lines = mistakes.map(|mistake| format!("{path}: {mistake}"));
    Err(lines.collect::<Vec<_>>().join("\n").into())
}

/// The files of secrets are relative to `dir`.
fn parse(bytes: &[u8], dir: &Path) -> Result<Sheet, Vec<String>> {
    let text = decode(bytes).map_err(|mistake| vec![mistake])?;
    // Excel's own way to name the delimiter.
    let text = match text.split_once('\n') {
        Some((first, rest)) if first.trim_start_matches('"').starts_with("sep=") => rest,
        _ => &text,
    };
    let (rows, name_column) = find_header(text).map_err(|mistake| vec![mistake])?;
    let header = &rows[0].cells;
    let rows = &rows[1..];
    let mut doubts = Vec::new();
    let mut sites = Vec::new();
    let mut names = BTreeSet::new();
    let mut mistakes = Vec::new();
    for (index, Row { number, cells }) in rows.iter().enumerate() {
        match read_row(header, name_column, cells, dir) {
            Ok((name, _)) if !names.insert(name.to_ascii_lowercase()) => {
                mistakes.push(format!(
                    "row {number}: an earlier row has the site {name} too"
                ));
            }
            Ok((name, settings)) => {
                doubts.extend(
                    likeness(&rows[..=index], name_column).map(|likeness| Doubt {
                        row: *number,
                        name: name.clone(),
                        likeness,
                    }),
                );
                sites.push((name, settings));
            }
            Err(mistake) => mistakes.push(format!("row {number}: {mistake}")),
        }
    }
    if sites.is_empty() && mistakes.is_empty() {
        mistakes.push("it has no site below its first row".to_owned());
    }
    if mistakes.is_empty() {
        Ok(Sheet { sites, doubts })
    } else {
        Err(mistakes)
    }
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("it has more than {FILE_BYTES_MAX} bytes: split it"));
    }
    // Both .xlsx and .ods are ZIP archives.
    if bytes.starts_with(b"PK\x03\x04") {
        return Err("it is a workbook: save its sheet as \"CSV UTF-8\"".to_owned());
    }
    skep_units::text::decode(bytes).map_err(|error| {
        let line = error.line;
        format!("line {line} is not UTF-8: save the file as \"CSV UTF-8\"")
    })
}

/// Returns the rows by the delimiter that gives the first of them a column of names, and that column.
fn find_header(text: &str) -> Result<(Vec<Row>, usize), String> {
    let is_name = |cell: &String| NAME_COLUMNS.contains(&cell.trim().to_lowercase().as_str());
    let by_delimiter = DELIMITERS
        .into_iter()
        .map(|delimiter| split(text, delimiter));
    let mut found = by_delimiter.filter_map(|rows| {
        let header = &rows.first()?.cells;
        // A variable may be called NAME or SITE, so the lower case wins.
        let exact = header
            .iter()
            .position(|cell| NAME_COLUMNS.contains(&cell.trim()));
        let column = exact.or_else(|| header.iter().position(is_name))?;
        Some((rows, column))
    });
    let (rows, column) = found.next().ok_or(
        "its first row has no column \"name\": it must name the columns, as in name,URL,label.ring",
    )?;
    let mut seen = BTreeSet::new();
    let mut titles = rows[0].cells.iter().map(|title| title.trim());
    if let Some(title) = titles.find(|title| !title.is_empty() && !seen.insert(*title)) {
        return Err(format!("two columns are called {title:?}: remove one"));
    }
    // The rest of the file would otherwise become one cell.
    if rows
        .last()
        .is_some_and(|row| row.cells.last().is_some_and(|cell| cell.contains('\n')))
        && text.matches('"').count() % 2 == 1
    {
        return Err(format!(
            "row {} has a quote that is never closed",
            rows[rows.len() - 1].number
        ));
    }
    Ok((rows, column))
}

struct Row {
    /// Counts from 1, as a spreadsheet does.
    number: usize,
    cells: Vec<String>,
}

impl Row {
    fn cell(&self, column: usize) -> &str {
        self.cells.get(column).map_or("", |cell| cell.trim())
    }
}

/// Returns the number of blank lines at `start`, where a row has ended. The reader passes over them.
fn blank_lines(text: &str, start: usize) -> usize {
    let (before, rest) = text.split_at_checked(start).unwrap_or_default();
    let breaks = &rest[..rest.len() - rest.trim_start_matches(['\r', '\n']).len()];
    let ends_earlier_line = before.ends_with('\r') && breaks.starts_with('\n');
    breaks.matches('\n').count() - usize::from(ends_earlier_line)
}

/// Returns the rows that are not empty.
fn split(text: &str, delimiter: u8) -> Vec<Row> {
    let mut reader = ReaderBuilder::new().delimiter(delimiter).build();
    let mut input = text.as_bytes();
    let mut cell = vec![0; text.len() + 1];
    let mut length = 0;
    let mut rows = Vec::new();
    let mut cells = Vec::new();
    let mut number = 1 + blank_lines(text, 0);
    loop {
        let (result, read, written) = reader.read_field(input, &mut cell[length..]);
        input = &input[read..];
        length += written;
        match result {
            // The next call has no input, which marks the end of the file.
            ReadFieldResult::InputEmpty => {}
            ReadFieldResult::Field { record_end } => {
                cells.push(String::from_utf8_lossy(&cell[..length]).into_owned());
                length = 0;
                if record_end {
                    let cells = std::mem::take(&mut cells);
                    rows.push(Row { number, cells });
                    number += 1 + blank_lines(text, text.len() - input.len());
                }
            }
            ReadFieldResult::OutputFull | ReadFieldResult::End => break,
        }
    }
    rows.retain(|row| row.cells.iter().any(|cell| !cell.trim().is_empty()));
    rows
}

fn read_row(
    header: &[String],
    name_column: usize,
    cells: &[String],
    dir: &Path,
) -> Result<(String, Settings), String> {
    let name = cells.get(name_column).map_or("", |name| name.trim());
    cells.iter().try_for_each(|cell| check_cell(cell))?;
    check_name(name)?;
    let filled = cells
        .iter()
        .enumerate()
        .filter(|(_, cell)| !cell.is_empty());
    let filled = filled.filter(|(column, _)| *column != name_column);
    let title_of = |column: usize| header.get(column).map_or("", |title| title.trim());
    // A value keeps its spaces. If its title has one too, somebody has typed ", " as the delimiter.
    let is_padded = |(column, cell): (usize, &String)| {
        let title = header.get(column);
        cell.starts_with(' ') && title.is_some_and(|title| title.starts_with(' '))
    };
    if filled.clone().any(is_padded) {
        return Err("a space after a delimiter would be part of the value: remove it".to_owned());
    }
    let filled: Vec<_> = filled
        .map(|(column, cell)| (title_of(column), cell.as_str()))
        .collect();
    // A spreadsheet makes `poll` into `Poll`. Only a title in capitals is a variable of that name.
    let is_called = |title: &str, name: &str| {
        title.eq_ignore_ascii_case(name) && title != title.to_ascii_uppercase()
    };
    let cell_of = |wanted: &str| {
        let (_, cell) = filled.iter().find(|(title, _)| is_called(title, wanted))?;
        Some(cell.trim())
    };
    let mut settings = settings::named(&cell_of)?;
    for (title, cell) in filled.iter().copied() {
        match title.split_once('.') {
            _ if title.is_empty() => {
                return Err(
                    "it has a cell in a column without a title: put a value with a \
                    delimiter in quotes"
                        .to_owned(),
                );
            }
            _ if settings::NAMES.iter().any(|name| is_called(title, name)) => {}
            Some((kind, key)) if kind.eq_ignore_ascii_case("label") => {
                settings::set_label(&mut settings, key, cell.trim())?
            }
            Some((kind, key)) if kind.eq_ignore_ascii_case("secret") => {
                settings::set_secret(&mut settings, key, &dir.join(cell.trim()))?
            }
            _ => settings::set_value(&mut settings, title, cell)?,
        }
    }
    Ok((name.to_owned(), settings))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<Vec<(String, Settings)>, String> {
        let sheet = parse(bytes, Path::new("")).map_err(|mistakes| mistakes.join("\n"))?;
        match sheet.doubts.first() {
            Some(doubt) => Err(format!("row {}: {}", doubt.row, doubt.likeness)),
            None => Ok(sheet.sites),
        }
    }

    #[test]
    fn a_row_that_is_no_site_is_refused_by_its_number() {
        for (rows, expected) in [
            ("Total,5", "row 4: a sum"),
            ("GESAMT,5", "row 4: a sum"),
            ("\r\n\r\nGrand_Total,5", "row 6: a sum"),
            ("total-2026,5", "row 4: a sum"),
            ("Total:,5", "row 4: \"Total:\" cannot name"),
            (",5", "row 4: \"\" cannot name"),
            ("2,5", "row 4: the count"),
            ("Name,TILLS", "row 4: a second row of titles"),
            ("Notes,", "row 4: a note"),
            (",\r\nDraft,", "row 5: a note"),
            ("\r\nAsk Ann first", "row 5: \"Ask Ann first\" cannot name"),
            ("#REF!,1", "row 4: a cell has the error #REF!"),
            ("cork,#N/A", "row 4: a cell has the error"),
            ("cork,#DIV/0!", "row 4: a cell has the error"),
            ("cork,#BEZUG!", "row 4: a cell has the error"),
            ("cork,Err:502", "row 4: a cell has the error"),
            ("cork,=SUM(B2:B3)", "row 4: a cell has a formula"),
            ("cork,=$B$2+1", "row 4: a cell has a formula"),
            (
                "total-lyon,#FFF\r\ndim-sum,=x9Z\r\n101,\r\n\r\ncork,#A1!",
                "",
            ),
        ] {
            let text = format!("name,TILLS\r\nayr,2\r\nbath,3\r\n{rows}\r\n");
            let error = read(text.as_bytes()).err().unwrap_or_default();
            assert!(error.starts_with(expected), "{rows}: {error}");
            assert_eq!(error.is_empty(), expected.is_empty(), "{rows}: {error}");
        }
    }

    #[test]
    fn reads_what_spreadsheets_save() {
        let commas = "name,CITY,label.ring\nkoeln,\"K\u{f6}ln, \"\"Dom\"\"; 1\n2\",test\nbonn,,\n";
        let semicolons = "\u{feff}Name;CITY;Label.ring;;\r\n;;;;\r\nkoeln ;\"K\u{f6}ln, \"\"Dom\"\"; 1\n2\";test;;\r\nbonn;;;;";
        let tabs = "\u{feff}label.ring\tCITY\tSite\r\ntest\t\"K\u{f6}ln, \"\"Dom\"\"; 1\n2\"\tkoeln\r\n\t\tbonn\r\n";
        for bytes in [
            commas.as_bytes().to_vec(),
            format!("sep=,\r\n{commas}").into_bytes(),
            semicolons.as_bytes().to_vec(),
            tabs.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            let sites = read(&bytes).unwrap_or_else(|error| panic!("{error}"));
            let [(first, koeln), (second, bonn)] = &sites[..] else {
                panic!("{} sites", sites.len());
            };
            assert_eq!([first, second], ["koeln", "bonn"]);
            assert_eq!(koeln.values["CITY"], "K\u{f6}ln, \"Dom\"; 1\n2");
            assert_eq!(koeln.labels["ring"], "test");
            assert!(*bonn == Settings::default());
        }
    }

    #[test]
    fn each_mistake_is_named() {
        for (bytes, expected) in [
            (&b""[..], "no column \"name\""),
            (b"koeln,1\n", "no column \"name\""),
            (b"name,A\n", "no site"),
            (b"name,A,A\na,1,2\n", "two columns"),
            (b"name,A\na,K\xf6ln\n", "line 2 is not UTF-8"),
            (b"PK\x03\x04", "workbook"),
            (b"name,A\na,1\nA,2\n", "row 3: an earlier row"),
            (b"name,A\n../a,1\n,2\n", "row 3: \"\" cannot name a site"),
            (b"name, A\na, 1\n", "row 2: a space after a delimiter"),
            (b"name,A\na,1,5\n", "without a title"),
            (b"name,A\na,\"1\nb,2\n", "never closed"),
            (b"name,Shop URL\na,1\n", "cannot name a variable"),
            (b"name,Poll,POLL\na,15,x\n", "row 2: poll: \"15\""),
            (b"name,zone\na,UTC\n", "without a window"),
            (b"name,secret.token\na,missing.txt\n", "open missing.txt"),
        ] {
            let error = read(bytes).err().unwrap_or_default();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }
}
