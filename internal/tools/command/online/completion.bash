# Sets cur and words to what is typed up to the cursor, and cword to the number of the last word. Bash begins a word at each = and
# colon; here they are parts of words.
__dolmen_words()
{
    local i word last="" gap rest=${COMP_LINE:0:COMP_POINT}
    words=()
    cword=-1
    for ((i = 0; i <= COMP_CWORD; i++)); do
        gap=${rest%%[![:space:]]*}
        rest=${rest#"$gap"}
        word=${COMP_WORDS[i]}
        if ((i == COMP_CWORD)); then
            word=$rest
        fi
        if [[ i -gt 0 && -z $gap && ($word == [=:]* || $last == *[=:]) ]]; then
            words[cword]+=$word
        else
            words[++cword]=$word
        fi
        last=$word
        rest=${rest#"$word"}
    done
    cur=${words[cword]}
}

# Completes names of files, with -d of directories alone.
__dolmen_files()
{
    local name action=file
    if [[ ${1-} == -d ]]; then
        action=directory
    fi
    if [[ $(type -t compopt) == builtin ]]; then
        compopt -o filenames
    fi
    while IFS='' read -r name; do
        COMPREPLY+=("$name")
    done < <(compgen -A "$action" -- "$cur")
}
