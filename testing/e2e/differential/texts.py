"""Random texts in the small languages that functions and types parse. Each is a list of pieces."""

import datetime


def some(rng, choices, least, most):
    return rng.choices(choices.split("|") if isinstance(choices, str) else choices, k=rng.randint(least, most))


def one(rng, choices):
    return some(rng, choices, 1, 1)


def subject(rng):
    return rng.choices(rng.choice(["ab", "aabbc", "aab 1_\nAé", "aéÉ中 -ß"]), k=rng.randint(0, 9))


ATOMS = r"a a a b b c . . ab [ab] [^a] [a-c] \w \W \d \s \S é É A [[:alpha:]] [[:upper:]] [[:punct:]]".split()
ATOMS += ["[à-ÿ]", r"\n"]
ANCHORS = r"^ $ \m \M \y \Y \A \Z".split()
QUANTIFIERS = "* * + + ? ? *? +? ?? {2} {1}? {0} {0,2} {1,2} {1,1} {1,1}? {2,} {1,3}? {0,2}? {0,}?".split()
REGEX_NOISE = r"( ) [ ] { } \ - * ? | , 1 0 # (?i) (?x) (?#c) ***= [: :] [.a.] [=a=] \x61 \141 \u0061 \b ^".split()


def regex(rng, depth=0):
    pieces = []
    for _ in range(rng.randint(depth == 0, 3)):
        roll = rng.random()
        if roll < 0.08:
            pieces += one(rng, ANCHORS)
            continue
        if roll < 0.12 and depth < 2:
            pieces += [rng.choice(["(?=", "(?!", "(?<=", "(?<!"]) + "".join(regex(rng, 2)) + ")"]
            continue
        if roll < 0.5 and depth < 3:
            pieces += [rng.choice(["(", "(", "(?:"]), *regex(rng, depth + 1), ")"]
        else:
            pieces += one(rng, ATOMS)
        if rng.random() < 0.55:
            pieces += one(rng, QUANTIFIERS)
    if rng.random() < 0.3:
        pieces += ["|", *regex(rng, depth + 1)]
    while depth == 0 and rng.random() < 0.12:
        pieces.insert(rng.randint(0, len(pieces)), rng.choice([*REGEX_NOISE, " "]))
    return pieces


def regex_flags(rng):
    return some(rng, list("gggiicnpwsxq"), 0, 2)


def replacement(rng):
    return ["<", *some(rng, r"\1|\2|\3|\&|\\|\x|,", 0, 3), ">"]


def similar(rng):
    tokens = r'a a b b c % % _ * + ? | {2} (a|ab) (b*) [ab] [^a] []%] [[:alpha:]_] . \% #" #" \" ^'
    return some(rng, tokens.split(), 0, 6)


def like(rng):
    return some(rng, ["a", "b", "A", "é", "%", "%", "_", "\\%", "\\\\", "\\", " "], 0, 5)


FIELDS = """YYYY YYYY YYYY MM MM MM DD DD DD HH24 HH24 MI MI SS HH HH12 AM p.m. YY YYY Y Y,YYY CC BC a.d. Mon MONTH
    month Day DY dy D DDD W WW Q J RM rm MS US FF1 FF3 FF6 SSSS SSSSS TZH TZM IYYY IYY IY I IW ID IDDD TZ OF""".split()
GAPS = ["", "", "-", "-", "/", " ", " ", "  ", ":", ".", ", ", " - ", "T", '"T"', '"at "', '" "', "x", "1", "é", '\\"']


def date_template(rng):
    pieces = ["FX"] if rng.random() < 0.12 else some(rng, GAPS, 0, 1)
    for field in some(rng, FIELDS, 1, 5):
        prefix, suffix = rng.choices(["", "FM", "TM"], [16, 2, 1])[0], rng.choices(["", "TH", "th"], [16, 1, 1])[0]
        pieces += [prefix + field + suffix, rng.choice(GAPS)]
    return pieces


def dated_text(rng, template):
    """Returns a text that roughly fits `template`."""
    at = datetime.datetime(1995, 1, 1) + datetime.timedelta(seconds=rng.uniform(0, 1e9))
    formats = {
        **dict.fromkeys(["YYYY", "IYYY"], "%Y"),
        **dict.fromkeys(["YY", "IY", "CC"], "%y"),
        **dict.fromkeys(["YYY", "IYY", "DDD", "IDDD", "MS", "FF3"], "%j"),
        **dict.fromkeys(["Y", "I", "D", "ID", "W", "Q", "FF1"], "%u"),
        **dict.fromkeys(["HH", "HH12"], "%I"),
        **dict.fromkeys(["WW", "IW"], "%V"),
        **dict.fromkeys(["US", "FF6"], "%f"),
        **dict.fromkeys(["SSSS", "SSSSS"], "%u%M%S"),
        **{"MM": "%m", "DD": "%d", "HH24": "%H", "MI": "%M", "SS": "%S", "AM": "%p", "P.M.": "p.m.", "MON": "%b"},
        **{"MONTH": "%B", "DAY": "%A", "DY": "%a", "BC": rng.choice(["BC", "ad"]), "A.D.": "b.c.", "TZM": "%M"},
        **{"Y,YYY": "2,%j", "J": "245%u%j", "RM": rng.choice(["viii", "IX", "I"]), "TZH": rng.choice("+- ") + "%I"},
    }
    pieces = []
    for piece in template:
        field = piece.upper().removeprefix("FM").removeprefix("TM")
        has_suffix = field not in formats and field.removesuffix("TH") in formats
        if rng.random() < 0.1:
            pieces += one(rng, [*GAPS, "0", "00", "-1", "+2", "7", "31", "99", "366", "12345"])
        elif has_suffix or field in formats:
            pieces += [at.strftime(formats[field[:-2] if has_suffix else field]), "th" * has_suffix]
        elif field != "FX":
            pieces.append(piece.replace('"', ""))
    return pieces


def number_template(rng):
    digits = [*some(rng, "9|9|99|0|,9|G99|,000", 0, 4), *some(rng, [".", "D"], 0, 1), *some(rng, "9|99|0", 0, 2)]
    return [*some(rng, 'FM|FM|S|MI|L|SG|PL|"x"| ', 0, 1), *digits, *some(rng, "S|MI|PR|TH|%|V9|EEEE", 0, 1)]


COUNTS = "0|1|1|2|3|12|25|59|61|100|-1|-7|+3|1.5|0.25|-2.75|.5|1.|0.0000005|1.999999999"
COUNTS += "|2147483647|-2147483648|99999999999"
UNITS = """microseconds us ms milliseconds s sec second m min minutes h hour hours d day days w weeks mon month months
    quarter y year years decade centuries millennium""".split()


def interval(rng):
    def count():
        return one(rng, COUNTS)[0]

    def designated(letters):
        return [count() + letter for letter in letters if rng.random() < 0.5]

    if rng.random() < 0.6:
        clocks = "1:02|-1:02|+100:59:59.5|1:2.5|0:0:60|1:60|1-2|-1-11|1-12|3|-4|1.5|ago|@|,|1:"
        pieces = []
        for _ in range(rng.randint(1, 4)):
            quantity = count() + rng.choice(["", " ", " "]) + rng.choice(UNITS)
            pieces += [quantity if rng.random() < 0.65 else one(rng, clocks)[0], rng.choice(["", " ", " ", " ", " "])]
        return pieces
    date = one(rng, "00010203|-00010203|20201345.5|0001-02-03|1-2|1|1.5-2.5-3.5|1--2|0001020|1e1|1e2D|1-2-3-4")
    time = one(rng, "040506|-040506|999999.5|04:05:06|4:5|4|4.5:-5:6.7|0405|1E1S|4:5:6:7")
    date, time = rng.choice([date, designated("YMWD")]), rng.choice([time, designated("HMS")])
    return ["P", *date, *(["T", *time] if rng.random() < 0.7 else [])]


ZONES = """UTC America/New_York Europe/Berlin Asia/Kolkata Australia/Lord_Howe America/Sao_Paulo EST PDT CET MSK SGT Z
    UTC+3 +05:30 -8 EST5EDT""".split()


def timestamp(rng):
    dates = "2024-02-29|2023-02-29|2021-03-14|2021-11-07|2012-06-01|1999-1-8|1/8/1999|01/02/03|13/1/2020|19990108"
    dates += "|990108|1999.008|January 8, 1999|8 Jan 1999|1999-Jan-08|Jan-08-99|08-Jan-1999|J2451187|0099-01-01"
    dates += "|12345-06-07|1.2.2003|Fri Jan 8 1999|99-01-08|1880-05-05|epoch|infinity|-infinity|99 Jan 8|1 8 99"
    times = "04:05|04:05:06|02:30:00|1:30|23:59:59.9999995|24:00:00|24:00:01|23:59:60|040506|0405|12:00|4:5.5|allballs"
    pieces = [*some(rng, dates, rng.random() < 0.85, 1)]
    if rng.random() < 0.8:
        pieces += [rng.choice("   T") + one(rng, times)[0], *one(rng, "||| AM| pm")]
    if rng.random() < 0.5:
        pieces += rng.choice([one(rng, "+02|-0800|-8:30|+15:59:59|+16|Z| +1"), [" " + rng.choice(ZONES)]])
    return pieces + [" BC"] * (rng.random() < 0.1)


def number(rng):
    body = some(rng, "0|1|5|9|00|32767|2147483648|.|.|e|e-|E+|3|NaN|inf|Infinity", 1, 4)
    return [*one(rng, "|||-|+| "), *body, *one(rng, "||| ")]


def array(rng):
    elements = some(rng, r'1|2|-3|NULL|null|"NULL"|"4"| 5 |a b|"a\"b"|\,|""|é|', 0, 3)
    pieces = [piece for element in elements for piece in (",", element)][1:]
    return [*one(rng, "|||| |[0:1]=|[1:2]=|[2]="), "{", *pieces, "}", *one(rng, "||||| |x")]


def json(rng, depth=0):
    scalars = r'1|0|-0|1.0|1.50|-2e3|1E-2|true|false|null|"a"|"b"|""|"é"|"\u00e9\n"|"\ud83d\ude00"|"1"|"a\"/"'
    roll, gap = rng.random(), rng.choice(["", " "])
    if depth == 2 or roll < 0.25:
        return one(rng, scalars)
    values = ["".join(json(rng, depth + 1)) for _ in range(rng.randint(0, 3))]
    if roll < 0.6:
        return ["[", f",{gap}".join(values), "]"]
    # The last key has a special meaning for serde_json, if that is built with certain features.
    keys = ["a", "a", "b", "ab", "0", "", "$serde_json::private::RawValue"]
    return ["{", f",{gap}".join(f'"{rng.choice(keys)}":{gap}{it}' for it in values), "}"]


def address(rng):
    hosts = "10.1.2.3|10.1.0.0|10|10.1|192.168.1|0.0.0.0|255.255.255.255|256.1.1.1|::|::1|2001:db8::|::ffff:1.2.3.4"
    return [*one(rng, hosts), *one(rng, "|||/0|/8|/16|/24|/32|/33|/64|/128")]


def format_string(rng):
    return some(rng, "%s|%s|%I|%L|%%|%1$s|%2$L|%5s|%-5s|%*s|%|a| ", 0, 3)


def field(rng):
    return one(rng, [*UNITS, *"epoch dow doy isodow isoyear julian timezone timezone_hour timezone_minute x".split()])
