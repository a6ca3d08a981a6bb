//! Words that tools and people write where a device ID belongs.
//!
//! The lists hold ASCII only, because other characters make an ID invalid. A word matches a whole ID, in any
//! letter case and with any punctuation: `Grand_Total:`, `(blank)`, `n.a.`.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::Kind;

const SUMMARIES: &str = "\
    total totals subtotal subtotals grandtotal totalcount totaldevices sum sums summary count average avg mean \
    median overall all end eof \
    summe totalsumme gesamt gesamtsumme gesamtergebnis gesamtzahl insgesamt zwischensumme endsumme teilergebnis ergebnis \
    anzahl mittelwert durchschnitt \
    totaux soustotal totalgeneral somme moyenne totale totali subtotale totalegenerale totalecomplessivo somma \
    totales suma promedio recuento totais totalgeral soma \
    totaal subtotaal eindtotaal som aantal gemiddelde totalt summa totalsumma delsumma totalsum hovedtotal ialt \
    antal antall samtals yhteensa kokku kopa viso \
    razem ogolem lacznie celkem soucet spolu celkom osszesen osszeg ukupno skupaj vsota zbroj gjithsej \
    toplam geneltoplam aratoplam jumlah kabuuan tong tongcong jumla itogo vsego razom synolo";

const MISSING: &str = "\
    none null nil nan na nat nd nv undefined unknown missing empty blank void notset notavailable notapplicable \
    notfound novalue nodata nodevice tbd tba todo inf infinity true false error dbnull systemdbnull systemobject \
    leer unbekannt keine fehlt ka wahr falsch vide inconnu aucun vrai faux nulo vacio vazio desconocido ninguno \
    vuoto nessuno sconosciuto leeg onbekend geen nvt brak";

/// Names of columns that hold device IDs.
const ID_HEADINGS: &str = "\
    id ids device devices deviceid deviceids devicename deviceno devicenumber deviceserial registrationid name \
    identifier serial serials serialno serialnr serialnum serialnumber sn imei iccid mac macaddress deveui uuid \
    guid hostname asset assetid assettag geraet geraeteid geraetename seriennummer seriennr appareil \
    numerodeserie dispositivo apparaat serienummer";

const OTHER_HEADINGS: &str = "result results resultat resultado value hub hubname status";

/// Spreadsheet errors that do not end in `!` or `?`, without their `#`.
const ERROR_NAMES: &str = "na nv nb nd error fehler deleted gettingdata ref value name num null";

/// No word is longer.
const LETTERS_MAX: usize = 24;

static KINDS: LazyLock<HashMap<&[u8], Kind>> = LazyLock::new(|| {
    let lists = [
        (SUMMARIES, Kind::Summary),
        (MISSING, Kind::Missing),
        (ID_HEADINGS, Kind::Heading),
        (OTHER_HEADINGS, Kind::Heading),
    ];
    lists
        .into_iter()
        .flat_map(|(list, kind)| list.split(' ').map(move |word| (word.as_bytes(), kind)))
        .collect()
});

/// Returns the letters and digits of `text` in lower case, or nothing if they do not fit.
fn fold<'a>(text: &str, buffer: &'a mut [u8; LETTERS_MAX]) -> &'a [u8] {
    let mut len = 0;
    for byte in text.bytes().filter(u8::is_ascii_alphanumeric) {
        let Some(slot) = buffer.get_mut(len) else { return &[] };
        *slot = byte.to_ascii_lowercase();
        len += 1;
    }
    &buffer[..len]
}

fn is_in(list: &str, text: &str) -> bool {
    let mut buffer = [0; LETTERS_MAX];
    let folded = fold(text, &mut buffer);
    list.split(' ').any(|word| word.as_bytes() == folded)
}

pub(super) fn kind(id: &str) -> Option<Kind> {
    KINDS.get(fold(id, &mut [0; LETTERS_MAX])).copied()
}

pub(super) fn is_error_name(id: &str) -> bool {
    !id.contains(|c: char| c.is_ascii_digit()) && is_in(ERROR_NAMES, id)
}

/// Returns true if a column or field with this name usually holds device IDs.
pub(in crate::device_list) fn names_devices(name: &str) -> bool {
    is_in(ID_HEADINGS, name)
}
