package main

import (
	"io"
	"strings"
	"testing"
	"time"
)

func TestEachAnomalyOfListsIsFound(t *testing.T) {
	type pairs = map[string]string
	for words, falsify := range map[string]func(writer, reader *appender, final pairs){
		"":             func(_, _ *appender, _ pairs) {},
		"did not stay": func(_, reader *appender, _ pairs) { reader.read["y"] = ",a,c," },
		"the outcome":  func(_, _ *appender, final pairs) { final["x"] = ",a," },
		"a part":       func(writer, reader *appender, _ pairs) { writer.err, reader.read["y"] = io.EOF, "," },
		"the snapshot": func(writer, _ *appender, _ pairs) { writer.commitTS = 4 },
		"has missed":   func(_, reader *appender, _ pairs) { reader.startTS, reader.read = 1, pairs{"y": ","} },
	} {
		writer := appender{id: "a", written: []string{"x", "y"}, startTS: 1, commitTS: 2}
		reader := appender{id: "b", written: []string{"x"}, startTS: 3, commitTS: 5, began: time.Now()}
		reader.read, reader.ended = pairs{"x": ",a,", "y": ",a,"}, time.Now()
		final := pairs{"x": ",a,b,", "y": ",a,"}
		falsify(&writer, &reader, final)
		err := judgeLists([]appender{writer, reader}, final)
		if (err == nil) != (words == "") || err != nil && !strings.Contains(err.Error(), words) {
			t.Errorf("%v instead of %q", err, words)
		}
	}
}
