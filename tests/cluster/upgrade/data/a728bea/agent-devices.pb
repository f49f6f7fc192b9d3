
:
mainexample.com/gadgetrecorded"

GADGETrecorded