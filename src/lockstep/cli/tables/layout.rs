//! Lays a table out within a width: leaves out its optional columns, and then wraps its widest cells.

const GAP: usize = 2;
/// A narrower column would only be harder to read than a line that the terminal wraps.
const MIN_WIDTH: usize = 8;

struct Column {
    index: usize,
    width: usize,
    /// The length of its longest word.
    word: usize,
}

fn length(text: &str) -> usize {
    text.chars().count()
}

/// The parts of a cell between which it is best wrapped.
fn words(cell: &str) -> impl Iterator<Item = &str> {
    cell.split_inclusive([' ', ','])
}

fn total(columns: &[Column], width: impl Fn(&Column) -> usize) -> usize {
    columns.iter().map(|column| width(column) + GAP).sum::<usize>().saturating_sub(GAP)
}

/// The lines of a table whose first row is the heading.
pub(super) fn text(rows: &[&[String]], optional: &[&str], width: usize) -> String {
    let columns = fit(rows, optional, width);
    let mut text = String::new();
    for row in rows {
        let cells = Vec::from_iter(columns.iter().map(|column| wrap(&row[column.index], column.width)));
        for number in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
            let part = |(cell, column): (&Vec<String>, &Column)| {
                format!("{:1$}", cell.get(number).map_or("", String::as_str), column.width + GAP)
            };
            text += String::from_iter(cells.iter().zip(&columns).map(part)).trim_end();
            text.push('\n');
        }
    }
    text
}

fn fit(rows: &[&[String]], optional: &[&str], width: usize) -> Vec<Column> {
    let column = |index: usize| {
        let cells = || rows.iter().map(|row| row[index].as_str());
        let word = cells().flat_map(words).map(|word| length(word.trim_end())).max().unwrap_or(0);
        Column { index, width: cells().map(length).max().unwrap_or(0), word }
    };
    let mut columns = Vec::from_iter((0..rows[0].len()).map(column));
    for heading in optional {
        if total(&columns, |column| column.width) > width {
            columns.retain(|column| rows[0][column.index] != *heading);
        }
    }
    if total(&columns, |column| column.width.min(MIN_WIDTH)) > width {
        return columns;
    }
    // Names and digests stay whole for as long as possible, so that they can be copied.
    for keeps_words in [true, false] {
        let can_shrink = |column: &&mut Column| column.width > MIN_WIDTH.max(if keeps_words { column.word } else { 0 });
        while total(&columns, |column| column.width) > width {
            let Some(widest) = columns.iter_mut().filter(can_shrink).max_by_key(|column| column.width) else { break };
            widest.width -= 1;
        }
    }
    columns
}

fn wrap(cell: &str, width: usize) -> Vec<String> {
    if length(cell) <= width {
        return vec![cell.into()];
    }
    let (mut lines, mut line) = (Vec::new(), String::new());
    for word in words(cell) {
        if !line.is_empty() && length(&line) + length(word.trim_end()) > width {
            lines.push(std::mem::take(&mut line));
        }
        for letter in word.chars() {
            if length(&line) >= width && letter != ' ' {
                lines.push(std::mem::take(&mut line));
            }
            line.push(letter);
        }
    }
    lines.into_iter().chain([line]).map(|line| line.trim_end().into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn laid_out(width: usize) -> String {
        let rows = [["NAME", "LAG", "NOTE"], ["a-long-name-of-vm", "1 ms", "it has no copy, and waits"]];
        let rows = rows.map(|row| row.map(String::from));
        text(&rows.each_ref().map(|row| &row[..]), &["LAG"], width)
    }

    #[test]
    fn optional_columns_go_first_then_sentences_wrap_and_then_names() {
        assert_eq!(laid_out(50), laid_out(usize::MAX));
        assert_eq!(laid_out(49), "NAME               NOTE\na-long-name-of-vm  it has no copy, and waits\n");
        assert!(laid_out(34).ends_with("a-long-name-of-vm  it has no copy,\n                   and waits\n"));
        let letters = |text: String| text.split_whitespace().map(str::len).sum::<usize>();
        for width in 18..50 {
            assert!(laid_out(width).lines().all(|line| line.len() <= width), "{}", laid_out(width));
            assert_eq!(letters(laid_out(width)), letters(laid_out(49)), "nothing is cut off");
        }
        assert_eq!(laid_out(17), laid_out(49), "it cannot fit");
    }
}
